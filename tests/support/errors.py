"""Errors of every kind that a task may raise, some of which raise themselves when they are looked at."""

import asyncio
import os
import threading


class Wordy(Exception):
    """Cannot be made from its own args."""

    def __init__(self, code, place):
        super().__init__(code)
        self.place = place


class Locked(Exception):
    """Cannot be pickled."""

    def __init__(self):
        super().__init__("locked")
        self.lock = threading.Lock()


class HostileText(str):
    """A str that is not one."""

    def encode(self, *args):
        raise AssertionError("nobody calls it")

    __len__ = __getitem__ = __str__ = encode


def _asking(answer):
    def ask(self, *args):
        if isinstance(answer, BaseException):
            raise answer
        return answer

    return ask


def hostile_error(method, answer):
    """An error whose *method* returns *answer*, or raises it."""
    return type("Hostile", (Exception,), {method: _asking(answer), "__module__": __name__})()


def unreadable(attribute, answer):
    """An error whose *attribute* is *answer*, or raises it, and cannot be set."""
    return type("Unreadable", (Exception,), {attribute: property(_asking(answer)), "__module__": __name__})()


def of_a_hostile_class(answer):
    """An error whose class raises *answer* when it is asked for anything."""
    return type("Meta", (type,), {"__getattribute__": _asking(answer)})("OfAHostileClass", (Exception,), {})()


def in_a_circle():
    error = ValueError("one")
    error.__cause__ = KeyError("other")
    error.__cause__.__cause__ = error
    return error


def caused_by(cause):
    error = ValueError("caused")
    error.__cause__ = cause
    return error


# Made anew each time: whatever looks through the objects of this process would meet them.
ERRORS = {
    "plain": lambda: ValueError("plain"),
    "caused in a circle": lambda: in_a_circle(),
    "no module": lambda: type("NoModule", (Exception,), {"__module__": None})("no module"),
    "extra arguments": lambda: Wordy(1, "here"),
    "holds a lock": lambda: Locked(),
    "NUL": lambda: ValueError("a\x00b"),
    "surrogate": lambda: ValueError(os.fsdecode(b"\xff")),
    "not Latin": lambda: ValueError("🐟 עברית \u202e"),
    "bytes": lambda: ValueError(b"\xff\x00"),
    "str raises": lambda: hostile_error("__str__", ZeroDivisionError()),
    "str exits": lambda: hostile_error("__str__", SystemExit(1)),
    "str is cancelled": lambda: hostile_error("__str__", asyncio.CancelledError()),
    "str is no text": lambda: hostile_error("__str__", 5),
    "str is None": lambda: hostile_error("__str__", None),
    "str is hostile": lambda: hostile_error("__str__", HostileText("text")),
    "repr raises": lambda: hostile_error("__repr__", ZeroDivisionError()),
    "notes": lambda: hostile_error("__notes__", 5),
    "notes raise": lambda: unreadable("__notes__", SystemExit(1)),
    "traceback raises": lambda: unreadable("__traceback__", ZeroDivisionError()),
    "traceback is none": lambda: unreadable("__traceback__", 5),
    "cause raises": lambda: unreadable("__cause__", ZeroDivisionError()),
    "cause exits": lambda: unreadable("__cause__", SystemExit(1)),
    "cause is none": lambda: unreadable("__cause__", 5),
    "context raises": lambda: unreadable("__context__", ZeroDivisionError()),
    "class raises": lambda: unreadable("__class__", ZeroDivisionError()),
    "class is another": lambda: unreadable("__class__", KeyboardInterrupt),
    "everything raises": lambda: hostile_error("__getattribute__", ZeroDivisionError()),
    "everything exits": lambda: hostile_error("__getattribute__", SystemExit(1)),
    "a cause that raises": lambda: caused_by(hostile_error("__getattribute__", ZeroDivisionError())),
    "its class raises": lambda: of_a_hostile_class(ZeroDivisionError()),
    "its class exits": lambda: of_a_hostile_class(SystemExit(1)),
    "SystemExit": lambda: SystemExit(3),
    "GeneratorExit": lambda: GeneratorExit(),
    "CancelledError": lambda: asyncio.CancelledError("by itself"),
    "StopIteration": lambda: StopIteration(1),
    "StopAsyncIteration": lambda: StopAsyncIteration(1),
    "MemoryError": lambda: MemoryError(),
    "BaseException": lambda: BaseException("base"),
    "group": lambda: ExceptionGroup("several", [ValueError(n) for n in range(100)]),
    "group of exits": lambda: BaseExceptionGroup("several", [SystemExit(1), KeyboardInterrupt()]),
    "group with a hostile one": lambda: ExceptionGroup(
        "several", [hostile_error("__getattribute__", ZeroDivisionError())]
    ),
    "syntax": lambda: SyntaxError("no", ("file\x00.py", 1, 1, "text \ud800", 1, 2)),
    "odd module": lambda: type("Odd", (Exception,), {"__module__": 5})("odd"),
    "long name": lambda: type("L" * 5_000, (Exception,), {})("long"),
}
