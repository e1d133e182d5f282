"""Background tasks for Django that live in the same PostgreSQL, and the same transaction, as their data."""

from .backend import PgQueueBackend
from .effects import aonce, once
from .exceptions import Fail, JobBusy, JobKeyHeld, NoStack, PgQueueError, Retry, Snooze, Unavailable, UnknownDependency
from .messaging.consuming import consume_once
from .messaging.publishing import apublish, publish
from .schedules import schedule
from .tasks import Context, JobResult, Progress, Task, task

__all__ = [
    "Context",
    "Fail",
    "JobBusy",
    "JobKeyHeld",
    "JobResult",
    "NoStack",
    "PgQueueBackend",
    "PgQueueError",
    "Progress",
    "Retry",
    "Snooze",
    "Task",
    "Unavailable",
    "UnknownDependency",
    "aonce",
    "apublish",
    "consume_once",
    "once",
    "publish",
    "schedule",
    "task",
]
