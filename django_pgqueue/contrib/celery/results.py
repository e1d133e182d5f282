"""
Adapt Celery's results to transactions and outages. Celery has no hooks for this, and the transport isn't involved.

Waiting for a task that the waiting code hasn't committed is refused. A result that is stored in the database waits out
an outage, because Celery would otherwise take the error for the task's.
"""

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial, wraps
from typing import Any

from celery import current_task, states
from celery.backends.base import Backend
from celery.result import AsyncResult, ResultSet
from django.db import connections, router

from django_pgqueue.sources import is_in_transaction, outlast_outage

from . import jobs
from .conf import get_options, is_broker

logger = logging.getLogger("django_pgqueue")

PROGRESS_HINT = (
    "Keep the results in Redis, or let a router give django_celery_results a second alias of the same database."
)


@cache
def wrap_methods() -> None:
    AsyncResult.get = AsyncResult.wait = _checked(AsyncResult.get)
    ResultSet.join_native = _checked(ResultSet.join_native)  # join() calls get()
    Backend.store_result = _patient(Backend.store_result)


def _patient(store: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(store)
    def patient(backend: Any, task_id: str, result: Any, state: str, *args: Any, **kwargs: Any) -> Any:
        call = partial(store, backend, task_id, result, state, *args, **kwargs)
        alias = database_of(backend)
        if alias is None:
            return call()
        if not is_in_transaction(alias):
            return outlast_outage(call) if state in states.ALL_STATES else call()
        is_progress = state not in states.READY_STATES and state != states.PENDING  # The sender of a task stores that.
        if is_progress and current_task and not current_task.request.is_eager:
            _warn_about_progress(current_task.name)
        return call()

    return patient


@cache
def _warn_about_progress(name: str) -> None:
    logger.warning("%s calls update_state() in a transaction, which hides it until the commit. %s", name, PROGRESS_HINT)


def database_of(backend: Any) -> str | None:
    """Return the alias in which the result *backend* stores states, if it is that of django-celery-results."""
    model = getattr(backend, "TaskModel", None)
    return model and router.db_for_write(model)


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
    waiting = jobs.with_ids(set(_ids(result)), options, *jobs.WAITING)
    if not (job_ids := list(waiting.values_list("pk", flat=True))):
        return False
    with ThreadPoolExecutor(1, thread_name_prefix="pgqueue-celery") as executor:  # a thread has its own connections
        committed = executor.submit(waiting.model.objects.using(waiting.db).filter(pk__in=job_ids).count)
        executor.submit(connections.close_all)
    return committed.result() < len(job_ids)


def _ids(result: Any) -> Iterator[str]:
    """Yield the ids of the tasks of *result*, and of those that precede them in a chain or chord."""
    while result is not None:
        if isinstance(result, ResultSet):
            for member in result.results:
                yield from _ids(member)
        else:
            yield result.id
        result = result.parent
