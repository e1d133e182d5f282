"""Background tasks for Django that live in the same PostgreSQL, and the same transaction, as their data."""

from typing import TYPE_CHECKING, Any

from .backend import PgQueueBackend
from .core.lazy import LazyModule
from .exceptions import (
    Cancel,
    Fail,
    JobBusy,
    JobKeyHeld,
    NoStack,
    PgQueueError,
    QuotaExceeded,
    Retry,
    Snooze,
    Unavailable,
    UnknownDependency,
)
from .schedules import schedule
from .tasks import Context, JobResult, Progress, Task, task

if TYPE_CHECKING:
    from .effects import aonce, once
    from .execution.soft_timeouts import call_with_soft_timeout
    from .messaging.consuming import consume_once
    from .messaging.publishing import apublish, publish
    from .quotas import Quota
else:
    _OPTIONAL = {
        "Quota": LazyModule("django_pgqueue.quotas"),
        "aonce": LazyModule("django_pgqueue.effects"),
        "apublish": LazyModule("django_pgqueue.messaging.publishing"),
        "call_with_soft_timeout": LazyModule("django_pgqueue.execution.soft_timeouts"),
        "consume_once": LazyModule("django_pgqueue.messaging.consuming"),
        "once": LazyModule("django_pgqueue.effects"),
        "publish": LazyModule("django_pgqueue.messaging.publishing"),
    }

    def __getattr__(name: str) -> Any:
        if name not in _OPTIONAL:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(_OPTIONAL[name], name)

    def __dir__() -> list[str]:
        return [*globals(), *_OPTIONAL]


__version__ = "0.5.0.dev0"

__all__ = [
    "Cancel",
    "Context",
    "Fail",
    "JobBusy",
    "JobKeyHeld",
    "JobResult",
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
