"""Recognize an error report, which isn't queued because it may say that the queue or a queued message has failed."""

import threading
import time
from collections import deque
from collections.abc import Iterable
from typing import Any

from django.core.mail import EmailMessage

from django_pgqueue import sources

from . import callers
from .replies import bare_address

TASK_PATH = f"{__package__}.tasks.send_email"  # Error reports may be sent before the task can be imported.
REPORT_SECONDS = 60  # how long after a failure an alert about it is expected

_is_in_worker = threading.Event()
_failures: deque[tuple[float, set[str]]] = deque(maxlen=100)  # the monotonic time and the recipients


def is_error_report(messages: Iterable[EmailMessage]) -> bool:
    """Return whether the caller is a log handler or ``mail_admins()``, or reacts to the job of another message."""
    origin = sources.current_origin()
    if origin and TASK_PATH in (origin.task_path, origin.reports_on):
        return True
    # A task's own thread has no origin. If its alert to an address that has just failed were queued, that would fail
    # too, and cause the next alert.
    if is_detached_from_job() and any(map(_has_just_failed, messages)):
        return True
    return callers.is_in_reporter()


def start_process(**signal: Any) -> None:
    _is_in_worker.set()


def is_detached_from_job() -> bool:
    """Return whether the caller is in a worker but belongs to no job, like a thread that a task or receiver starts."""
    return _is_in_worker.is_set() and sources.current_origin() is None


def note_failure(recipients: Iterable[str]) -> None:
    """Remember that a message to *recipients* has become a dead letter."""
    _failures.append((time.monotonic(), set(recipients)))


def _has_just_failed(message: EmailMessage) -> bool:
    recipients = set(map(bare_address, message.recipients()))
    since = time.monotonic() - REPORT_SECONDS
    return any(at > since and failed & recipients for at, failed in _failures.copy())
