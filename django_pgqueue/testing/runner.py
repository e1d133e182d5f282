"""
Run jobs in a test, in the test's own transaction.

    def test_an_order_is_confirmed(self):
        place_order(...)
        [receipt] = run_jobs()
        self.assertEqual(receipt.status, TaskResultStatus.SUCCESSFUL)
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

from asgiref.sync import sync_to_async
from django.db import connections
from django.utils.asyncio import async_unsafe

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.compat import Task, TaskResult, task_backends
from django_pgqueue.core.outcomes import Claim, ClaimedJob, Succeeded
from django_pgqueue.db.claim import earlier_attempts
from django_pgqueue.db.limits.admission import expire_waits
from django_pgqueue.db.scan import waiting_queues
from django_pgqueue.execution import attempt
from django_pgqueue.execution.atomic import atomically
from django_pgqueue.execution.connections import check_no_open_transactions, is_in_transaction, reset_connections

from .autocommit import AutocommitEmulator, emulate_autocommit

OWNER = "run_jobs"
F = TypeVar("F", bound=Callable[..., Any])


def _sync_only(function: F) -> F:
    # The cast keeps the signature for type checkers that don't have django-stubs.
    return cast(Any, async_unsafe("Use `await arun_jobs()` in an async test."))(function)


@_sync_only
def run_jobs(
    *, queue_names: Sequence[str] | None = None, backend: str = "default", limit: int = 1_000
) -> list[TaskResult]:
    """
    Run due jobs one at a time until none is left, and return a ``TaskResult`` for each attempt.

    Like a worker, this runs the highest priority first and includes jobs that other jobs enqueue. *queue_names*
    restricts it to those queues. An exception in a task is recorded, not raised: check ``status`` and ``errors``. A
    failed job is retried in the same call only if its backoff is 0. Order keys and concurrency limits apply, but rate
    limits cause no waiting.

    Everything runs on the caller's connection, so this works inside ``TestCase`` and is rolled back with the test. The
    task sees the connection in autocommit mode, as in a worker: a database error that it catches rolls back one
    statement, and its first ``transaction.atomic()`` is the outermost block.

    To run jobs that are not due yet, make them due first::

        Job.objects.filter(status__in=["pending", "blocked"]).update(available_at=Now())

    Raises ``RuntimeError`` if jobs remain after *limit* attempts, because jobs may enqueue each other endlessly.
    """
    task_backend = task_backends[backend]
    if not isinstance(task_backend, PgQueueBackend):
        raise TypeError(f"run_jobs() needs a PgQueueBackend; TASKS[{backend!r}] is {type(task_backend).__name__}.")
    results: list[TaskResult] = []
    while jobs := _claim_next(task_backend, queue_names):
        [job] = jobs
        if len(results) == limit:
            task_backend.jobs.release([job.claim])
            raise RuntimeError(f"run_jobs() ran {limit} jobs and more remain. Do they enqueue each other?")
        earlier = earlier_attempts(connections[task_backend.database], [job]).get(job.id, ())
        with emulate_autocommit() as emulators:
            executor = _TestExecutor(task_backend.database, job.claim, emulators)
            attempted = attempt.run(job, task_backend.settings.backoff, earlier, executor)
        if not emulators and is_in_transaction():  # the test has no transaction, so the task left one open
            reset_connections()
        outcomes = [attempted.outcome]
        if not attempted.is_finalized:
            outcomes = task_backend.jobs.settle(outcomes).finalized
        for outcome in outcomes:
            attempt.log(attempted, outcome)
            attempt.send_task_finished(attempted, outcome)
        results.append(task_backend.result_of(job.id))
    return results


async def arun_jobs(
    *, queue_names: Sequence[str] | None = None, backend: str = "default", limit: int = 1_000
) -> list[TaskResult]:
    """Asynchronous version of `run_jobs`."""
    return await sync_to_async(run_jobs)(queue_names=queue_names, backend=backend, limit=limit)


def _claim_next(backend: PgQueueBackend, queue_names: Sequence[str] | None) -> list[ClaimedJob]:
    """Claim the next job, if any. Rate-limit windows are skipped, so that tests do not depend on the clock."""

    def claim() -> list[ClaimedJob]:
        return backend.jobs.claim(OWNER, 1, queue_names=_queues_to_run(queue_names, backend), lease_seconds=3_600)

    jobs = claim()
    for _ in range(2):  # expiring a rate-limit window may create an offer, which has to expire too
        jobs = jobs or (claim() if expire_waits(connections[backend.database]) else [])
    return jobs


def _queues_to_run(queue_names: Sequence[str] | None, backend: PgQueueBackend) -> Sequence[str] | None:
    """Return the queues to run, or ``None`` for all. By default, exclude the queues of other backends."""
    if queue_names is None and (foreign := backend.foreign_queues()):
        return sorted(waiting_queues(connections[backend.database]) - foreign)
    return queue_names


class _TestExecutor(attempt.Executor):
    """Calls tasks as a worker's slot does, on the connections of the test."""

    finalizes = True

    def __init__(self, database: str, claim: Claim, emulators: list[AutocommitEmulator]) -> None:
        self._database = database
        self._claim = claim
        self._emulators = emulators
        self._is_atomic = False

    @property
    def database(self) -> str:  # type: ignore[override]
        return self._database

    def call(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        result = super().call(task, args, kwargs)
        for emulator in self._emulators:
            emulator.check_no_open_transaction(self._is_atomic and emulator.alias == self._database)
        if not self._emulators:
            check_no_open_transactions(self._database if self._is_atomic else None)
        return result

    def atomically(self, perform: Callable[[], Succeeded]) -> Succeeded:
        self._is_atomic = True
        return atomically(self._database, self._claim, perform)
