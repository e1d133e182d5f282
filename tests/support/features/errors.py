"""Exceptions of every kind that a task may raise, including some that raise when they are inspected."""

import asyncio
import os
import threading
from pathlib import Path

from tests.support.app import buggy_tasks


class ExtraArguments(Exception):
    """Cannot be recreated from its own args."""

    def __init__(self, code, location):
        super().__init__(code)
        self.location = location


class Unpicklable(Exception):
    """Cannot be pickled."""

    def __init__(self):
        super().__init__("locked")
        self.lock = threading.Lock()


class HostileText(str):
    """A str subclass whose methods raise."""

    def encode(self, *args):
        raise AssertionError("must not be called")

    __len__ = __getitem__ = __str__ = encode


def _returning_or_raising(result):
    def method(self, *args):
        if isinstance(result, BaseException):
            raise result
        return result

    return method


def hostile_error(method, result):
    """An error whose *method* returns *result*, or raises it."""
    return type("Hostile", (Exception,), {method: _returning_or_raising(result), "__module__": __name__})()


def unreadable(attribute, result):
    """An error whose *attribute* is *result*, or raises it, and cannot be set."""
    return type(
        "Unreadable", (Exception,), {attribute: property(_returning_or_raising(result)), "__module__": __name__}
    )()


def of_a_hostile_class(result):
    """An error whose class raises *result* on any attribute access."""
    return type("Meta", (type,), {"__getattribute__": _returning_or_raising(result)})(
        "OfAHostileClass", (Exception,), {}
    )()


def cyclic_causes():
    error = ValueError("one")
    error.__cause__ = KeyError("other")
    error.__cause__.__cause__ = error
    return error


def caused_by(cause):
    error = ValueError("caused")
    error.__cause__ = cause
    return error


# Factories rather than instances, because code that walks all objects in the process would trip over them.
ERRORS = {
    "plain": lambda: ValueError("plain"),
    "caused in a circle": lambda: cyclic_causes(),
    "no module": lambda: type("NoModule", (Exception,), {"__module__": None})("no module"),
    "extra arguments": lambda: ExtraArguments(1, "here"),
    "holds a lock": lambda: Unpicklable(),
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


def location_of(comment):
    """Return how a log names the line of `buggy_tasks` that has *comment*."""
    before = Path(buggy_tasks.__file__).read_text().partition(f"# {comment}")[0]
    return f"(at {buggy_tasks.__file__}:{len(before.splitlines())})"
