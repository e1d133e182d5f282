"""Refuse to wait for a task that can't start because the waiting code hasn't committed it."""

from collections.abc import Callable, Iterator
from functools import cache, wraps
from typing import Any

from celery.result import AsyncResult, ResultSet

from . import jobs
from .conf import get_options, is_broker
from .transactions import call_on_own_connection, is_in_transaction


@cache
def refuse_waiting_for_own_transaction() -> None:
    """Wrap the methods that wait for results. Celery has no hook for this, and the transport isn't involved."""
    AsyncResult.get = AsyncResult.wait = _checked(AsyncResult.get)
    ResultSet.join_native = _checked(ResultSet.join_native)  # join() calls get()


def _checked(wait: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(wait)
    def checked(result: Any, *args: Any, **kwargs: Any) -> Any:
        if is_broker(result.app) and _is_uncommitted(result):
            raise RuntimeError(
                "This Celery task was sent in the open transaction and cannot start before the commit, so waiting for "
                "its result would never end. Wait after the atomic block, or send the task inside "
                "django_pgqueue.contrib.celery.outside_transaction()."
            )
        return wait(result, *args, **kwargs)

    return checked


def _is_uncommitted(result: Any) -> bool:
    """Whether *result* depends on a waiting job that only this connection can see."""
    options = get_options()
    if not is_in_transaction(options.task_backend.database):
        return False
    waiting = jobs.celery_jobs(options, *jobs.WAITING).filter(job_key__in=set(_ids(result)))
    job_ids = list(waiting.values_list("pk", flat=True))
    same_rows = waiting.model.objects.using(waiting.db).filter(pk__in=job_ids)
    return bool(job_ids) and call_on_own_connection(same_rows.count) < len(job_ids)


def _ids(result: Any) -> Iterator[str]:
    """Yield the ids of the tasks of *result*, and of those that precede them in a chain or chord."""
    while result is not None:
        if isinstance(result, ResultSet):
            for member in result.results:
                yield from _ids(member)
        else:
            yield result.id
        result = result.parent
