"""Background tasks for Django that live in the same PostgreSQL, and the same transaction, as their data."""

from .backend import PgQueueBackend
from .core.dead_letter_handlers import DeadLetter
from .core.job_result import DependencyCounts
from .effects import aonce, once
from .exceptions import (
    Cancel,
    Fail,
    JobBusy,
    JobKeyHeld,
    KeyHeldByOtherTenant,
    NoStack,
    PgQueueError,
    QuotaExceeded,
    Retry,
    Snooze,
    Unavailable,
    UnknownDependency,
)
from .execution.soft_timeouts import call_with_soft_timeout
from .messaging.consuming import consume_once
from .messaging.publishing import apublish, publish
from .quotas import Quota
from .schedules import schedule
from .tasks import Context, JobResult, Progress, Task, task
from .version import __version__ as __version__

__all__ = [
    "Cancel",
    "Context",
    "DeadLetter",
    "DependencyCounts",
    "Fail",
    "JobBusy",
    "JobKeyHeld",
    "JobResult",
    "KeyHeldByOtherTenant",
    "NoStack",
    "PgQueueBackend",
    "PgQueueError",
    "Progress",
    "Quota",
    "QuotaExceeded",
    "Retry",
    "Snooze",
    "Task",
    "Unavailable",
    "UnknownDependency",
    "aonce",
    "apublish",
    "call_with_soft_timeout",
    "consume_once",
    "once",
    "publish",
    "schedule",
    "task",
]
