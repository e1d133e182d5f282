"""
End a running task from another thread, by raising an `Interruption` in it.

Python can raise an exception in another thread, but it arrives wherever that thread happens to be: after the task has
returned, in the code that runs the next job, or while psycopg sends a statement. `SyncCall` has four rules against
that:

- Only user code is interrupted. A flag says whether the thread is in user code, and an exception is sent only while the
  sender has the lock that guards this flag.
- When the task has ended, its thread takes the lock, clears the flag and removes an exception that was sent and has not
  arrived yet.
- At most SENDS exceptions are sent, and the code that leaves user code can cope with so many.
- The statement that the task waits for is cancelled first, because no exception arrives in a thread that waits for the
  server.

A task may have been interrupted anywhere, even inside a library. So its thread and its connections are not used again.

An async task is simply cancelled, by `AsyncCall`.
"""

import asyncio
import ctypes
import logging
import sys
import threading
import traceback
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from types import FrameType
from typing import Any

from django.db.backends.signals import connection_created
from django.dispatch import receiver

from django_pgqueue.core.errors import exception_chain, get_traceback
from django_pgqueue.execution import session_pool
from django_pgqueue.execution.attempt import call_and_finalize
from django_pgqueue.execution.connections import thread_wrappers
from django_pgqueue.execution.query_cancel import cancel_statement

from ...exceptions import Interruption

logger = logging.getLogger("django_pgqueue")

SENDS = 2  # the first may be lost: a task can catch it, and Python ignores it when it arrives in a destructor

_raise_in_thread = ctypes.pythonapi.PyThreadState_SetAsyncExc


class SyncCall:
    """The user code of one attempt. Create it in the thread that calls `run`, once; `call_and_finalize` calls that again."""

    __slots__ = ("_is_inside", "_lock", "_sent", "_thread", "_wrappers", "reason")

    def __init__(self) -> None:
        self.reason: type[Interruption] | None = None  # what it was interrupted for, if it was
        self._thread = threading.get_ident()
        # Guards `_is_inside` and `_sent`. It is reentrant, because `_leave` may be interrupted just after it has
        # acquired the lock, and then acquires it again.
        self._lock = threading.RLock()
        self._is_inside = False
        self._sent = 0
        self._wrappers = thread_wrappers()  # read here, because only a wrapper's own thread can find it

    def run(self, function: Callable[..., Any], arguments: Sequence[Any] = ()) -> Any:
        """
        Call *function* with *arguments*. Return what it returns, or raise what it raises.

        When this has returned or raised, no interruption arrives in the thread any more. If the function returns before
        an interruption arrives, its value counts and the interruption is dropped.
        """
        returned: dict[None, Any] = defaultdict(partial(function, *arguments) if arguments else function)
        error: BaseException | None = None
        # Up to SENDS exceptions can still arrive while this thread leaves user code, so there is a handler for each,
        # and each begins to leave anew. Python delivers them only at a call, a loop or a return: keep those inside of
        # the handlers. The last `_leave` is safe, because by then all have arrived.
        try:
            try:
                try:
                    self._is_inside = True
                    # The dictionary calls the function for its missing key, and keeps the value. From the function's
                    # return on that is C code, so no exception can arrive before the value is in the dictionary.
                    returned[None]
                except BaseException as raised:
                    error = raised
                self._leave()
            except BaseException as late:
                if error is None:
                    error = late
                self._leave()
        except BaseException as last:
            if error is None:
                error = last
            self._leave()
        if returned:
            return returned[None]
        assert error is not None
        if self.reason is not None:
            for link in exception_chain(error):
                # A frame that was interrupted while it opened a connection would keep that open.
                traceback.clear_frames(get_traceback(link))
        try:
            raise error
        finally:
            del error  # its traceback refers to this frame, and this frame to it

    def frames(self) -> Iterable[tuple[FrameType, int]]:
        """Yield the frames in which the function is now, with their lines, the innermost first. From any thread."""
        return traceback.walk_stack(sys._current_frames().get(self._thread))

    def call_and_finalize(self, function: Callable[[], Any], end: Callable[[Any, BaseException | None], Any]) -> Any:
        """
        For the code that `run` has called: call *function*, then *end* with what it has returned and raised.

        *end* is outside of user code, so no interruption arrives from the return of *function* until *end* has ended.
        One that came too late for *function* is raised then.
        """
        if self._thread != threading.get_ident():  # the task has called this in another, where no interruption arrives
            return call_and_finalize(function, end)
        before = self.reason, self._sent
        returned = error = None
        try:
            returned = self.run(function)
        except BaseException as raised:
            if self._is_inside:  # an interruption has arrived before the function was called
                raise
            error = raised
        has_returned = error is None
        try:
            ended = end(returned, error)
        finally:
            del error  # its traceback refers to this frame, and this frame to it
            self._is_inside = True
        if has_returned and self.reason is not None and before != (self.reason, self._sent):
            raise self.reason
        return ended

    def interrupt(self, reason: type[Interruption]) -> None:
        """
        Raise *reason* in the function, if it is still running. From any other thread.

        This may take some seconds, because it cancels the statement that the function waits for.
        """
        with self._lock:
            if not self._is_inside or self._sent >= SENDS:
                return
            self.reason = self.reason or reason
        _cancel_statements([(wrapper, wrapper.connection) for wrapper in list(self._wrappers)])
        with self._lock:
            if self._is_inside and self._sent < SENDS:
                self._sent += 1
                _raise_in_thread(ctypes.c_ulong(self._thread), ctypes.py_object(self.reason))

    def _leave(self) -> None:
        """Leave user code, and make sure that nothing arrives in this thread afterwards."""
        self._lock.acquire()  # from now on nothing more is sent
        self._is_inside = False
        if not self._sent:
            self._lock.release()
            return
        # A thread has room for one pending exception, and a new one replaces it. So this sends another to itself, and
        # waits in a loop until it has arrived.
        try:
            while True:
                _raise_in_thread(ctypes.c_ulong(self._thread), _REPLACEMENT)
        except _Replacement:
            pass
        with suppress(RuntimeError):  # once it is released as often as it was acquired
            while True:
                self._lock.release()


class _Replacement(BaseException):
    """Takes the place of an interruption that has not arrived yet. It never leaves `SyncCall._leave`."""


# PyThreadState_SetAsyncExc also takes NULL, to remove a pending exception. But then Python 3.11 and 3.12 look for an
# exception at every step for as long as the process lives, and on 3.11 a profiled or traced function never begins.
_REPLACEMENT = ctypes.py_object(_Replacement)


class AsyncCall:
    """
    The user code of one attempt in the event loop *loop*. `run` may be called once, in that loop.

    *wrappers* are those of the thread that will run the synchronous parts, if any of them may be connected already.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, wrappers: Iterable[Any] = ()) -> None:
        self.reason: type[Interruption] | None = None  # what it was interrupted for, if it was
        self._loop = loop
        self._task: asyncio.Task[Any] | None = None  # used in the loop's thread only
        self._is_inside = False
        self._sent = 0
        # The connections of its synchronous parts. Receivers of ``task_started`` may have opened some already.
        self._opened: list[_Opened] = [
            (wrapper, wrapper.connection) for wrapper in wrappers if wrapper.connection is not None
        ]

    async def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Return what *coroutine* returns, or raise what it raises: the reason, if `interrupt` has cancelled it."""
        _opened.set(self._opened)
        self._task = asyncio.current_task()
        self._is_inside = True
        try:
            return await coroutine
        except asyncio.CancelledError as cancelled:
            if self.reason is None:
                raise
            raise self.reason from cancelled
        finally:
            self._is_inside = False

    def frames(self) -> Iterable[tuple[FrameType, int]]:
        """Yield the frames in which the coroutine waits now, with their lines, the innermost first. From any thread."""
        found: list[tuple[FrameType, int]] = []
        waiting: Any = None if self._task is None else self._task.get_coro()
        while (frame := getattr(waiting, "cr_frame", None)) is not None:
            found.append((frame, frame.f_lineno))
            waiting = waiting.cr_await
        return reversed(found)

    def interrupt(self, reason: type[Interruption]) -> None:
        """
        Cancel the coroutine, if it is still running. From any other thread.

        This may take some seconds, because it cancels the statements that synchronous parts wait for.
        """
        opened = self._opened if self._is_inside and self._sent < SENDS else []
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._cancel, reason)
        _cancel_statements(opened)

    def _cancel(self, reason: type[Interruption]) -> None:
        if self._is_inside and self._sent < SENDS and self._task is not None:
            self.reason = self.reason or reason
            self._sent += 1
            self._task.cancel()


# Django's wrapper, and the psycopg connection that it had when it was noted. The thread of a synchronous part may run
# one of another task by now, with the same wrapper and another connection.
_Opened = tuple[Any, Any]

# The list of the task that runs in this context. Threads that run its synchronous parts have a copy of the context, and
# so the same list.
_opened: ContextVar[list[_Opened] | None] = ContextVar("django_pgqueue_opened", default=None)


@receiver(connection_created)
def _note_opened(connection: Any, **signal: Any) -> None:
    opened = _opened.get()
    if opened is not None and connection.vendor == "postgresql":
        opened.append((connection, connection.connection))
        for closed in [pair for pair in opened if pair[1].closed]:
            with suppress(ValueError):  # another thread of the task has removed it
                opened.remove(closed)


def _cancel_statements(opened: Iterable[_Opened]) -> None:
    for wrapper, raw in list(opened):
        if raw is None or wrapper.vendor != "postgresql":
            continue
        # First, or the session could be given to another task, whose statement would be cancelled.
        session_pool.never_reuse(raw)
        cancel_statement(wrapper, raw)
