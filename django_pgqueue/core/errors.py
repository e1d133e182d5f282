"""
Exceptions that tasks have raised, in a form that can be logged, sent to receivers of signals, and stored.

An exception is code of the project. Its text, its cause, even the name of its class may raise something else when they
are read. `sanitize_exception` reads all of it once, and what it returns can be read safely. Texts for the database are bounded
in size, and free of the characters that PostgreSQL refuses.
"""

import threading
import traceback
from collections.abc import Iterator
from hashlib import blake2b
from types import TracebackType
from typing import Any

MAX_MESSAGE_CHARS = 2_000
MAX_TRACEBACK_CHARS = 64_000
MAX_FRAMES = 60
MAX_LINE_CHARS = 4_000
MAX_CLASS_CHARS = 255

# The frames between a worker and the function of a task belong to these packages.
WRAPPERS = ("django_pgqueue.", "asgiref.", "asyncio.", "concurrent.futures.", "django.tasks.", "django_tasks.")

# These read what Python has stored, even if a subclass has replaced the attribute.
_cause_of = vars(BaseException)["__cause__"].__get__
_context_of = vars(BaseException)["__context__"].__get__
get_traceback = vars(BaseException)["__traceback__"].__get__
_module_of = vars(type)["__module__"].__get__
_name_of = vars(type)["__qualname__"].__get__


def sanitize_exception(error: BaseException) -> BaseException:
    """
    Return *error*, with tracebacks that begin at the task's function, behind the frames of WRAPPERS.

    If *error* raises when it is read, return another exception with the same name, text and traceback.
    """
    try:
        for link in exception_chain(error):
            if link.__class__ is not type(link):
                return _stand_in(error)
            link.__traceback__ = _behind_wrappers(link.__traceback__)
        for _line in traceback.TracebackException(type(error), error, error.__traceback__, limit=1).format():
            pass
    except BaseException:
        return _stand_in(error)
    return error


def exception_chain(error: BaseException) -> Iterator[BaseException]:
    """Yield *error*, then the error that it came of, and so on, as Python prints them."""
    seen: set[int] = set()
    link: BaseException | None = error
    while link is not None and id(link) not in seen:
        seen.add(id(link))
        yield link
        link = _context_of(link) if _cause_of(link) is None else _cause_of(link)


def is_keyboard_interrupt(error: BaseException) -> bool:
    """Whether a person has pressed Ctrl+C. Python raises that in the main thread, so elsewhere it is the task's own."""
    return isinstance(error, KeyboardInterrupt) and threading.current_thread() is threading.main_thread()


def get_class_path(error_class: type[BaseException]) -> str:
    """Return the dotted path of *error_class*, as ``TaskError.exception_class`` imports it."""
    return storable_text(f"{error_class.__module__}.{error_class.__qualname__}")[:MAX_CLASS_CHARS]


def message_of(error: BaseException) -> str:
    """Return what ``str(error)`` returns, or which error it raises; at most MAX_MESSAGE_CHARS."""
    return bounded(_text_of(error), MAX_MESSAGE_CHARS)


def _text_of(error: BaseException) -> str:
    try:
        return str.__str__(str(error))
    except BaseException as broken:
        return f"<str() of this error raised {_name_of(type(broken))}>"


def traceback_text_of(error: BaseException) -> str:
    """Return the traceback of *error* as Python prints it, causes first; at most MAX_TRACEBACK_CHARS."""
    try:
        report = traceback.TracebackException(
            type(error),
            error,
            error.__traceback__,
            limit=-MAX_FRAMES,
            compact=True,
            max_group_width=5,
            max_group_depth=3,
        )
        text = "".join(
            _clip(line, MAX_LINE_CHARS) + ("\n" if len(line) > MAX_LINE_CHARS else "") for line in report.format()
        )
    except Exception as broken:
        text = f"{get_class_path(type(error))}\n<its traceback could not be formatted: {type(broken).__name__}>\n"
    return bounded(text, MAX_TRACEBACK_CHARS)


def fingerprint_of(error: BaseException) -> str:
    """
    Return a digest that is equal for errors which probably have one cause.

    It is made of the class and the innermost function. Line numbers are left out, because they move with every edit.
    """
    step = error.__traceback__
    while step is not None and step.tb_next is not None:
        step = step.tb_next
    function = f"{step.tb_frame.f_globals.get('__name__')}:{step.tb_frame.f_code.co_name}" if step else ""
    return digest(f"{get_class_path(type(error))}@{function}")


def digest(text: str) -> str:
    return blake2b(text.encode("utf-8", "backslashreplace"), digest_size=8).hexdigest()


def storable_text(text: str) -> str:
    r"""Return *text* with NUL as ``\x00`` and lone surrogates as ``\udcff``, which PostgreSQL would refuse."""
    # str.encode, because *text* may be of a subclass whose own encode() does something else.
    return str.encode(text, "utf-8", "backslashreplace").decode("utf-8").replace("\x00", "\\x00")


def bounded(text: str, limit: int) -> str:
    """Return *text* as `storable_text` makes it, with its middle left out if it is longer than *limit*."""
    return _clip(storable_text(_clip(text, limit)), limit)  # clipped first, because escaping a huge text takes long


def _clip(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    note = f"\n[… {len(text) - limit} characters left out …]\n"
    head = limit // 4  # more is kept of the end, where a traceback says what was raised
    return text[:head] + note + text[len(text) - (limit - head - len(note)) :]


def _behind_wrappers(step: TracebackType | None) -> TracebackType | None:
    while step is not None and f"{step.tb_frame.f_globals.get('__name__')}.".startswith(WRAPPERS):
        step = step.tb_next
    return step


def _stand_in(error: BaseException) -> BaseException:
    try:
        name, module = str.__str__(_name_of(type(error))), str.__str__(_module_of(type(error)))
    except Exception:  # a metaclass may have made something else than a text of them
        name, module = "UnreadableError", __name__
    members: dict[str, Any] = {"__module__": module}
    return type(name, (Exception,), members)(_text_of(error)).with_traceback(_behind_wrappers(get_traceback(error)))
