"""
Read the call stack, to find the functions of Django and Python through which a message is being sent.

A function is recognized by its name. A project may have wrapped it, and a wrapper's code says nothing about what it
wraps.
"""

import inspect
import traceback
from collections.abc import Hashable
from types import FrameType

COMMAND = "django.core.management.base.BaseCommand.execute"
REPORTERS = ("logging.Handler.handle", "django.core.mail.mail_admins")


def is_in_reporter() -> bool:
    """Return whether a log handler or ``mail_admins()`` is among the callers."""
    return _innermost_frame_of(*REPORTERS) is not None


def command_name() -> str | None:
    """Return the name of the innermost management command among the callers, if any."""
    if (frame := _innermost_frame_of(COMMAND)) is None:
        return None
    return type(frame.f_locals["self"]).__module__.rpartition(".")[2]


def place() -> Hashable:
    """Return a value that is equal for calls from the same line through the same callers."""
    return tuple((frame.f_code, line) for frame, line in traceback.walk_stack(inspect.currentframe()))


def _innermost_frame_of(*functions: str) -> FrameType | None:
    for frame, _line in traceback.walk_stack(inspect.currentframe()):
        if f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}" in functions:
            return frame
    return None
