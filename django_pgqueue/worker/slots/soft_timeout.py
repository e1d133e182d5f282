"""
Raise an exception that a sync task may catch and recover from, once its soft timeout has passed.

The exception is sent like an interruption (see `interruption`), except during a query. There it would leave the
connection unusable for the task's cleanup, so the statement is cancelled and an execute wrapper raises the exception.
"""

import threading
from collections.abc import Callable
from contextlib import ExitStack
from math import inf
from typing import Any

from django_pgqueue.core import clock
from django_pgqueue.execution.connections import thread_wrappers

from .interruption import SyncCall

RETRY_SECONDS = 0.1


class SoftTimeout:
    """Raises *exception_class* in the task of *code*. The interrupter calls `expire` at the monotonic time *at*."""

    def __init__(self, code: SyncCall, seconds: float, exception_class: type[BaseException]) -> None:
        self.at = clock.now() + seconds
        self._code = code
        self._exception_class = exception_class
        self._lock = threading.RLock()  # Guards the following, and delays the task's next query during a cancellation.
        self._is_armed = False
        self._is_in_query = False
        self._has_cancelled = False

    def run(self, function: Callable[[], Any]) -> Any:
        """Call *function* from inside the task. The exception arrives only while it is running."""

        def start() -> Any:
            self._is_armed = True
            return function()

        with ExitStack() as stack:
            for wrapper in thread_wrappers():
                stack.enter_context(wrapper.execute_wrapper(self._execute))
            return self._code.call_and_finalize(start, self._disarm)

    def expire(self) -> None:
        """Raise the exception, or move *at* to try again. This may block for several seconds to cancel a statement."""
        with self._lock:
            if self._is_armed and self._code.is_in_user_code:
                if self._is_in_query:
                    self._has_cancelled = True
                    self._code.cancel_statements()
                else:
                    self._is_armed = not self._code.raise_softly(self._exception_class)
                    if not self._is_armed:
                        self.at = inf
            if self.at < inf:
                self.at = clock.now() + RETRY_SECONDS

    def _disarm(self, returned: Any, error: BaseException | None) -> Any:
        with self._lock:
            self._is_armed, self.at = False, inf
        if error is None:
            return returned
        try:
            raise error
        finally:
            del error  # Break the reference cycle between this frame and the traceback.

    def _execute(self, execute: Callable[..., Any], *args: Any) -> Any:
        try:
            with self._lock:
                self._is_in_query = True
            return execute(*args)
        finally:
            with self._lock:
                self._is_in_query = False
                if self._is_armed and self._has_cancelled and self._code.is_in_user_code and not self._code.reason:
                    self._is_armed, self.at = False, inf
                    raise self._exception_class
