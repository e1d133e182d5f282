"""
The log of a worker's process: its default format, and the thread that calls the handlers.

Log handlers are the project's code. A handler may raise, and one that sends mail may take a quarter of a minute. So a
`LogWriter` has a thread that calls them, and the threads that renew, claim, supervise or run jobs only put their lines
into its queue. Lines that tasks log with loggers of their own do not pass through it.
"""

import logging
import os
import select
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

from django_pgqueue.core.text import escape_line, escape_lines

from .call_thread import Call, CallThread

# The package's logger, and those with which libraries and Django log in the worker's threads.
LOGGERS = ("django_pgqueue", "psycopg", "django.dispatch", "asyncio")

logger = logging.getLogger("django_pgqueue")


def configure_logging(level: int) -> None:
    """Print the package's log at *level* to standard error, unless LOGGING has given it a handler."""
    # By default LOGGING disables all loggers that exist already, and in a child this one does.
    logger.disabled = False
    if logger.level == logging.NOTSET:
        logger.setLevel(level)
    if not logger.hasHandlers():
        handler = logging.StreamHandler()
        handler.setFormatter(_Formatter("%(asctime)s %(levelname)s [%(process)d] %(message)s"))
        logger.addHandler(handler)


class _Formatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape_line(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        # A traceback is indented, so that a line of an exception's message cannot pass for another record.
        return escape_lines(super().format(record)).replace("\n", "\n  ")


def _escape(record: logging.LogRecord) -> None:
    """Escape the control characters in the parts of *record* that hold stored text, for formatters of the project."""
    message = record.getMessage()
    if escape_line(message) != message:
        if isinstance(record.args, tuple) and record.args:  # the template stays: Sentry groups by it
            record.args = tuple(
                arg if escape_line(str(arg)) == str(arg) else escape_line(str(arg)) for arg in record.args
            )
        else:
            record.msg, record.args = escape_lines(message), ()
    for name in ("task_path", "queue_name"):
        if isinstance(value := getattr(record, name, None), str):
            setattr(record, name, escape_line(value))
    if record.exc_info:
        text = logging.Formatter().formatException(record.exc_info)
        if escape_lines(text) != text:
            record.exc_text = escape_lines(text)  # formatters use this instead of formatting it again


class LogWriter(logging.Filter):
    """
    Hands log lines to their handlers, in a thread of its own.

    During `writing` this is the first filter of each logger in LOGGERS. There it takes every line, before any filter or
    handler of the project can see it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._thread = CallThread("pgqueue-log", _log_failed_call)
        self._pid = os.getpid()
        self._current_record: logging.LogRecord | None = None  # the line that handlers are writing now
        self._bypasses_handlers = False

    @property
    def is_backlogged(self) -> bool:
        """Whether so many lines wait to be written that the child should claim no more jobs."""
        return self._thread.is_backlogged and not self._thread.is_hung

    @contextmanager
    def writing(self, may_wait: Callable[[], bool] = lambda: False) -> Iterator[None]:
        """
        Write what is logged in this block.

        At the end of the block this waits a second for lines that are not written yet, and goes on waiting while
        *may_wait*, asked once a second, returns true. After an exception it waits only the second.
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

    def call(self, calls: Iterable[Call]) -> None:
        """Have the thread make *calls* that log something."""
        self._thread.add(calls)

    def filter(self, record: logging.LogRecord) -> bool:
        # A process that a task has forked has no copy of the thread, and so calls its handlers itself.
        if record is self._current_record or os.getpid() != self._pid:
            return True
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
            with suppress(Exception):  # an argument cannot be formatted, which the handler reports
                _escape(record)
            logging.getLogger(record.name).handle(record)
        except BaseException as error:  # Python did not call the handlers after the one that raised
            _write_to_stderr(record, f"  (a log handler failed: {type(error).__name__})")
        self._current_record = None
        if self._thread.dropped and not self._thread.is_backlogged:
            dropped, self._thread.dropped = self._thread.dropped, 0
            logger.warning("%d log lines were dropped, because a handler took too long.", dropped)

    def _bypass_handlers(self) -> None:
        """Write the remaining lines without the handlers, because one of them does not return."""
        self._bypasses_handlers = True
        if (record := self._current_record) is not None:
            _write_to_stderr(record, "  (a log handler does not return)")
        for function, *arguments in self._thread.drain():
            with suppress(BaseException):
                function(*arguments)
        for handler in _handlers():
            handler.createLock()  # logging.shutdown() would wait for the old lock, which the thread has taken


def _handlers() -> Iterator[logging.Handler]:
    for name in LOGGERS:
        current: logging.Logger | None = logging.getLogger(name)
        while current is not None:
            yield from current.handlers
            current = current.parent if current.propagate else None


def _log_failed_call(error: BaseException, call: Call) -> None:
    logger.exception("A log line could not be made.")


def _write_to_stderr(record: logging.LogRecord, suffix: str = "") -> None:
    """Write *record* and *remark* to standard error as one line, or drop it if that would block."""
    try:
        message = record.getMessage()
    except BaseException:  # raised by an argument, which is formatted only now
        message = str(record.msg)
    poll = select.poll()
    poll.register(2, select.POLLOUT)
    if poll.poll(0):  # a pipe that is ready has room for PIPE_BUF bytes
        line = f"{record.levelname} [{record.process}] {escape_line(message)}{suffix}"
        with suppress(OSError):
            os.write(2, line.encode(errors="replace")[: select.PIPE_BUF - 1] + b"\n")
