"""
Release the lock of a ``with`` statement that an interruption has kept from starting its block.

Python 3.14 can deliver an exception from another thread after ``__enter__()`` has returned, but before the block that
calls ``__exit__()``. That always happens if the thread was waiting for the lock. Django, psycopg and logging all take
locks this way, so the task's rollback or another job would then wait forever.

Python creates the exception in the interrupted thread at the moment of delivery, so its constructor can release the
lock before any handler runs. This doesn't cover the main thread, where the exception arrives in a signal handler.
"""

import dis
import sys
import threading
from contextlib import suppress
from functools import reduce
from types import FrameType
from typing import Any

_LOCK_CLASSES = (type(threading.Lock()), type(threading.RLock()))
_ENTER = ["COPY", "LOAD_SPECIAL", "SWAP", "SWAP", "LOAD_SPECIAL", "CALL"]  # Bytecode is fixed within a minor version.


def releasing_lock(exception_class: type[BaseException]) -> type[BaseException]:
    """Return the class to send to a thread so that it raises *exception_class*."""
    if sys.version_info[:2] != (3, 14):
        return exception_class

    class Delivery(BaseException):
        def __new__(cls) -> Any:
            with suppress(Exception):
                manager = _just_entered(sys._getframe(1))
                if isinstance(manager, _LOCK_CLASSES):
                    manager.release()
            return exception_class()

    return Delivery


def _just_entered(frame: FrameType) -> Any:
    """Return the context manager that *frame* has just entered, if it is written as ``name`` or ``name.attribute``."""
    before = [each for each in dis.get_instructions(frame.f_code) if each.offset <= frame.f_lasti]
    before = [each for each in before if each.opname != "EXTENDED_ARG" or each.is_jump_target]
    before, enter = before[: -len(_ENTER)], before[-len(_ENTER) :]
    if [each.opname for each in enter] != _ENTER or enter[0].is_jump_target:  # After a jump, the operand is unknown.
        return None
    attributes: list[str] = []
    while (load := before.pop()).opname == "LOAD_ATTR" and not load.is_jump_target:
        attributes.insert(0, load.argval)
    if load.opname == "LOAD_GLOBAL":
        return reduce(getattr, attributes, frame.f_globals[load.argval])
    if load.opname in ("LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_FAST_CHECK", "LOAD_DEREF"):
        return reduce(getattr, attributes, frame.f_locals[load.argval])
    return None
