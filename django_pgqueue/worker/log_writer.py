"""
Call the log handlers of a worker process on a thread of their own.

Handlers are project code. They can raise, and one that sends email can block for many seconds. The threads that renew
leases, claim jobs or run them therefore only queue their records, and `LogWriter` passes those to the handlers. Records
from a task's own loggers are not affected.

``logging.handlers.QueueListener`` is not a substitute: its thread dies when a handler raises, and ``stop()`` waits
indefinitely for a handler that blocks. ``QueueHandler`` strips the arguments and ``exc_info`` that error trackers use.
"""

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

from django_pgqueue.core import system
from django_pgqueue.core.text import escape_line
from django_pgqueue.execution.current import current
from django_pgqueue.logs import JobFilter

from .logs import escape_record, handlers_of, restore_loggers
from .threads import QueuedCall, SerialThread

# The package's logger, and those that Django and libraries use on the worker's threads.
LOGGERS = ("django_pgqueue", "psycopg", "django.dispatch", "asyncio")

logger = logging.getLogger("django_pgqueue")

_JOB_FILTER = JobFilter()


class LogWriter(logging.Filter):
    """
    Passes log records to their handlers on a background thread.

    Inside `writing`, this is the first filter of each logger in LOGGERS, so it intercepts every record before the
    project's filters and handlers run.
    """

    def __init__(self) -> None:
        super().__init__()
        self._thread = SerialThread("pgqueue-log", _log_failed_call)
        self._pid = os.getpid()
        self._current_record: logging.LogRecord | None = None  # the record that is being handled
        self._bypasses_handlers = False

    @property
    def is_backlogged(self) -> bool:
        """Whether so many records are queued that the child should stop claiming jobs."""
        return self._thread.is_backlogged and not self._thread.is_hung

    @contextmanager
    def writing(self, may_wait: Callable[[], bool] = lambda: False) -> Iterator[None]:
        """
        Handle the records logged inside this block on the background thread.

        On exit, wait one second for queued records, then keep waiting while *may_wait*, called once a second, returns
        true. If the block raises, wait only the first second.
        """
        self._start()
        try:
            yield
        except BaseException:
            self._stop(lambda: False)
            raise
        self._stop(may_wait)

    def _start(self) -> None:
        self._thread.start()
        for name in LOGGERS:
            logging.getLogger(name).filters.insert(0, self)

    def _stop(self, may_wait: Callable[[], bool]) -> None:
        if not self._thread.finish(may_wait):
            self._bypass_handlers()
        for name in LOGGERS:
            logging.getLogger(name).removeFilter(self)

    def call(self, calls: Iterable[QueuedCall]) -> None:
        """Run *calls*, which write to the log, on the log thread."""
        self._thread.add(calls)

    def filter(self, record: logging.LogRecord) -> bool:
        # A process forked by a task has no log thread, so it calls the handlers directly.
        if record is self._current_record or os.getpid() != self._pid:
            return True
        if current.get().claim is not None:  # the log thread won't know which job this record came from
            _JOB_FILTER.filter(record)
        if self._thread.is_current or self._bypasses_handlers:
            self._write(record)
        else:
            self._thread.add([(self._write, record)])
        return False

    def _write(self, record: logging.LogRecord) -> None:
        if self._bypasses_handlers:
            _write_to_stderr(record)
            return
        self._current_record = record
        try:
            with suppress(Exception):  # the handler reports arguments that cannot be formatted
                escape_record(record)
            restore_loggers()
            logging.getLogger(record.name).handle(record)
        except BaseException as error:  # logging skips the handlers after the one that raised
            _write_to_stderr(record, f"  (a log handler failed: {type(error).__name__})")
        self._current_record = None
        if self._thread.dropped and not self._thread.is_backlogged:
            dropped, self._thread.dropped = self._thread.dropped, 0
            logger.warning("Dropped %d log records because a handler was too slow.", dropped)

    def _bypass_handlers(self) -> None:
        """Write the remaining records directly to standard error, because a handler is blocked."""
        self._bypasses_handlers = True
        if (record := self._current_record) is not None:
            _write_to_stderr(record, "  (a log handler is blocked)")
        for function, *arguments in self._thread.drain():
            with suppress(BaseException):
                function(*arguments)
        for handler in handlers_of(*LOGGERS):
            handler.createLock()  # logging.shutdown() would wait for the old lock, which the blocked thread holds


def _log_failed_call(error: BaseException, call: QueuedCall) -> None:
    logger.exception("Could not create a log record.")


def _write_to_stderr(record: logging.LogRecord, suffix: str = "") -> None:
    """Write *record* and *suffix* to standard error as one line, or drop the line if writing would block."""
    try:
        message = record.getMessage()
    except BaseException:  # arguments are formatted lazily and may raise
        message = str(record.msg)
    if system.is_writable(2):
        line = f"{record.levelname} [{record.process}] {escape_line(message)}{suffix}"
        with suppress(OSError):
            os.write(2, line.encode(errors="replace")[: system.ATOMIC_WRITE_BYTES - 1] + b"\n")
