"""
Logging in worker processes: the default format, and a thread that calls the handlers.

Handlers are project code. They can raise, and one that sends email can block for many seconds. The threads that renew
leases, claim jobs or run them therefore only queue their records, and `LogWriter` passes those to the handlers. Records
from a task's own loggers are not affected.

``logging.handlers.QueueListener`` is not a substitute: its thread dies when a handler raises, and ``stop()`` waits
indefinitely for a handler that blocks. ``QueueHandler`` strips the arguments and ``exc_info`` that error trackers use.
"""

import logging
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

from django_pgqueue.compat import FRAMEWORK_LOGGER
from django_pgqueue.core import system
from django_pgqueue.core.conf import configured_loggers, disables_logger, is_debug
from django_pgqueue.core.loggers import EnabledLoggers
from django_pgqueue.core.outcomes import log_for_development
from django_pgqueue.core.text import escape_line, escape_lines
from django_pgqueue.execution.current import current
from django_pgqueue.logs import JobFilter

from .threads import Call, SerialThread

# The package's logger, and those that Django and libraries use on the worker's threads.
LOGGERS = ("django_pgqueue", "psycopg", "django.dispatch", "asyncio")

logger = logging.getLogger("django_pgqueue")

_JOB_FILTER = JobFilter()
_enabled_loggers: EnabledLoggers | None = None


def configure_logging(level: int) -> None:
    """
    Send the package's log to standard error at *level*, unless the LOGGING setting already configures it.

    With DEBUG, that log also has a line for each success, and the traceback of each retry.

    Records of other loggers that have no handler, such as those of tasks, are written in the same format.
    """
    _enable_failure_loggers()
    if logger.level == logging.NOTSET:
        logger.setLevel(level)
    if not logger.hasHandlers():
        default_handler = _with_default_format(logging.StreamHandler())
        default_handler.addFilter(_avoid_duplicate)
        logger.addHandler(default_handler)
        if is_debug():
            log_for_development()
    if logging.lastResort is not None:
        _with_default_format(logging.lastResort).setLevel(min(level, logging.WARNING))
    if level > logging.DEBUG:
        # With DEBUG, Django's default console handler would print two records of the Tasks framework for each job.
        for handler in logging.getLogger("django").handlers:
            if handler.name == "console" and not {"django", FRAMEWORK_LOGGER} & configured_loggers():
                handler.addFilter(_is_not_routine)


def _enable_failure_loggers() -> None:
    """Undo what a library has disabled while the apps were loading."""
    if logger.disabled and not disables_logger(FRAMEWORK_LOGGER):
        logging.getLogger(FRAMEWORK_LOGGER).disabled = False
    # By default LOGGING disables existing loggers, and in a child this one exists before Django is set up.
    logger.disabled = False
    remember_loggers()


def remember_loggers() -> None:
    """Take the loggers that are disabled now as the project's choice, unless a library has disabled them all."""
    global _enabled_loggers
    if logger.disabled:
        restore_loggers()
    _enabled_loggers = EnabledLoggers()


def restore_loggers() -> None:
    """Undo what a library has disabled since `remember_loggers`; see `core.loggers`."""
    if _enabled_loggers is not None:
        _enabled_loggers.restore()


def _avoid_duplicate(record: logging.LogRecord) -> bool:
    """
    Return whether the default handler should write *record*, if the root logger has since got one for standard error.

    One call of ``logging.warning()`` adds such a handler. Its format has no time and no job, so it skips our records
    instead. A handler with any other format is the project's choice.
    """
    is_needed = True
    for handler in logging.root.handlers if logger.propagate else ():
        if getattr(handler, "stream", None) is sys.stderr and handler.level <= record.levelno and not handler.filters:
            if _has_basic_format(handler):
                handler.addFilter(_is_not_written_by_default)
            else:
                is_needed = False
    return is_needed


def _has_basic_format(handler: logging.Handler) -> bool:
    sample = logging.makeLogRecord({"levelname": "INFO", "name": "name", "msg": "text"})
    with suppress(Exception):  # The format may need attributes of the project's.
        return handler.format(sample) == logging.Formatter(logging.BASIC_FORMAT).format(sample)
    return False


def _is_not_written_by_default(record: logging.LogRecord) -> bool:
    has_default_handler = any(_avoid_duplicate in each.filters for each in logger.handlers)  # dictConfig() removes it.
    return not has_default_handler or record.name.partition(".")[0] != logger.name


def _is_not_routine(record: logging.LogRecord) -> bool:
    return record.levelno > logging.INFO or record.name != FRAMEWORK_LOGGER


def _with_default_format(handler: logging.Handler) -> logging.Handler:
    handler.addFilter(_JOB_FILTER)
    handler.setFormatter(_Formatter("%(asctime)s %(levelname)s [%(process)d] %(job_label)s%(message)s"))
    return handler


class _Formatter(logging.Formatter):
    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape_line(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        if traceback := getattr(record, "retry_traceback", ""):
            text += f"\n{traceback.rstrip()}"
        # Indent tracebacks, so that a line in an exception message cannot be mistaken for another record.
        return escape_lines(text).replace("\n", "\n  ")


def _escape(record: logging.LogRecord) -> None:
    """Escape control characters in the parts of *record* that hold stored text, whichever formatter is used."""
    message = record.getMessage()
    if escape_line(message) != message:
        if isinstance(record.args, tuple) and record.args:  # keep the template, because Sentry groups by it
            record.args = tuple(
                arg if escape_line(str(arg)) == str(arg) else escape_line(str(arg)) for arg in record.args
            )
        else:
            record.msg, record.args = escape_lines(message), ()
    for name in ("task_path", "queue_name"):
        value = getattr(record, name, None)
        if isinstance(value, str):
            setattr(record, name, escape_line(value))
    if record.exc_info and _reaches_other_formatter(record):  # ours escapes the traceback itself
        text = logging.Formatter().formatException(record.exc_info)
        if escape_lines(text) != text:
            record.exc_text = escape_lines(text)  # formatters use this instead of formatting exc_info again


def _reaches_other_formatter(record: logging.LogRecord) -> bool:
    return any(not isinstance(handler.formatter, _Formatter) for handler in handlers_of(record.name))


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

    def call(self, calls: Iterable[Call]) -> None:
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
                _escape(record)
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


def handlers_of(*names: str) -> Iterator[logging.Handler]:
    """Yield the handlers that the records of the loggers with these *names* reach."""
    for name in names:
        each: logging.Logger | None = logging.getLogger(name)
        while each is not None:
            yield from each.handlers
            each = each.parent if each.propagate else None


def _log_failed_call(error: BaseException, call: Call) -> None:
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
