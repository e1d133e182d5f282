"""The native task that stands for a Celery task: its path, and the options that the queue enforces."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import celery
from celery.signals import task_prerun
from celery.utils.time import rate

from django_pgqueue import Task

from .conf import Options, get_app
from .receivers import foreign_receivers

PREFIX = "celery:"
MAX_DELIVERIES = 5  # of one message whose worker is lost: before its task starts, or at any time with acks_late
MAX_RATE = 10_000


@dataclass(frozen=True, kw_only=True)
class CeleryTask(Task):
    celery_name: str

    polls_cancelled = False  # Celery tasks don't see the context, so there is no reason to wait before interrupting
    uses_default_timeout = False  # Celery has its own setting, task_time_limit
    checks_updated_calls = False  # Celery checks a retry, and before_start() or a signal may still change its arguments

    @property
    def module_path(self) -> str:
        return PREFIX + self.celery_name

    @property
    def may_change_calls(self) -> bool:
        """Celery passes the arguments themselves to ``before_start()`` and to the receivers of ``task_prerun``."""
        celery_task = get_app().tasks.get(self.celery_name)
        has_hook = celery_task is not None and type(celery_task).before_start is not celery.Task.before_start
        return has_hook or bool(foreign_receivers(task_prerun))


def adapt(
    name: str,
    celery_task: celery.Task | None,
    options: Options,
    function: Callable[..., Any],
    timeout: float | None = None,
) -> CeleryTask:
    """Return the native task for *name*. *celery_task* is ``None`` if the sender doesn't have the task."""
    queues = options.task_backend.queues
    return CeleryTask(
        celery_name=name,
        func=function,
        takes_context=True,
        keeps_types=True,
        backend=options.backend,
        queue_name="default" if "default" in queues or not queues else min(queues),
        priority=0,
        run_after=None,
        max_attempts=MAX_DELIVERIES,
        backoff=_never_retry,
        timeout=timeout,
        rate_limit=celery_task and _rate_limit(celery_task),
    )


def sending_class(celery_task: celery.Task) -> type | None:
    """Return the class that overrides ``apply_async()`` for *celery_task*, if there is one."""
    bases = (base for base in type(celery_task).__mro__ if not base.__module__.startswith("celery."))
    return next((base for base in bases if "apply_async" in vars(base)), None)


def _never_retry(error: BaseException, task_result: Any) -> None:
    """Whether an exception causes a retry is Celery's decision."""


def _rate_limit(celery_task: celery.Task) -> str | None:
    """Return the native rate limit. Celery spreads the starts evenly, so the period is as short as possible."""
    per_second = 0 if celery_task.app.conf.worker_disable_rate_limits else min(rate(celery_task.rate_limit), MAX_RATE)
    if not per_second:
        return None
    starts = math.ceil(per_second)
    return f"{starts}/{round(starts / per_second, 3):.15g}s"
