"""
Run jobs in a test, in the test's own transaction.

    def test_an_order_is_confirmed(self):
        place_order(...)
        [receipt] = run_jobs()
        self.assertEqual(receipt.status, TaskResultStatus.SUCCESSFUL)
"""

from collections.abc import Callable, Sequence
from typing import Any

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

from .autocommit import Autocommit, in_autocommit

OWNER = "run_jobs"


@async_unsafe("In an async test write `await arun_jobs()`.")
def run_jobs(
    *, queue_names: Sequence[str] | None = None, backend: str = "default", limit: int = 1_000
) -> list[TaskResult]:
    """
    Run the jobs that are due, one by one, until none is left, and return the result of each attempt.

    Like a worker, this runs the highest priority first, and also jobs that were enqueued by jobs. A job that failed
    waits for its backoff, and runs again if that is 0. *queue_names* limits this to some queues. An exception in a task
    is recorded, not raised: look at ``status`` and ``errors``. Jobs with keys run one after the other as they would in
    a worker, and wait for no rate limit.

    Everything happens on the caller's connection, so it works inside ``TestCase`` and is rolled back with the test. The
    task finds the connection in autocommit, as in a worker: an error that it catches undoes one statement, and its
    first ``transaction.atomic()`` is the outermost.

    To run jobs that are not due yet, call
    ``Job.objects.filter(status__in=["pending", "blocked"]).update(available_at=Now())`` before.

    Raises ``RuntimeError`` after *limit* attempts, because jobs may enqueue each other for ever.
    """
    chosen = task_backends[backend]
    if not isinstance(chosen, PgQueueBackend):
        raise TypeError(f"run_jobs() needs a PgQueueBackend; TASKS[{backend!r}] is {type(chosen).__name__}.")
    ran: list[TaskResult] = []
    while jobs := _next(chosen, queue_names):
        [job] = jobs
        if len(ran) == limit:
            chosen.jobs.release([job.claim])
            raise RuntimeError(f"run_jobs() has run {limit} jobs and there are more. Do they enqueue each other?")
        earlier = earlier_attempts(connections[chosen.database], [job]).get(job.id, ())
        with in_autocommit() as pretending:
            executor = _InTest(chosen.database, job.claim, pretending)
            attempted = attempt.run(job, chosen.settings.backoff, earlier, executor)
        if not pretending and is_in_transaction():  # the test is in none, so the task has left this one open
            reset_connections()
        finalized = [attempted.outcome] if attempted.is_finalized else chosen.jobs.settle([attempted.outcome]).finalized
        for written in finalized:
            attempt.log(attempted, written)
            attempt.send_task_finished(attempted, written)
        ran.append(chosen.result_of(job.id))
    return ran


async def arun_jobs(
    *, queue_names: Sequence[str] | None = None, backend: str = "default", limit: int = 1_000
) -> list[TaskResult]:
    """Do what `run_jobs` does, in an async test."""
    return await sync_to_async(run_jobs)(queue_names=queue_names, backend=backend, limit=limit)


def _next(backend: PgQueueBackend, queue_names: Sequence[str] | None) -> list[ClaimedJob]:
    """Claim the next job, if there is one. No job waits for a rate limit, because a test would depend on the time."""

    def claim() -> list[ClaimedJob]:
        return backend.jobs.claim(OWNER, 1, queue_names=_names(queue_names, backend), lease_seconds=3_600)

    jobs = claim()
    for _ in range(2):  # the end of a rate's window may lead to an offer
        jobs = jobs or (claim() if expire_waits(connections[backend.database]) else [])
    return jobs


def _names(queue_names: Sequence[str] | None, backend: PgQueueBackend) -> Sequence[str] | None:
    """
    Return the queues to run, or ``None`` for all.

    Unless they are named, these are all queues with waiting jobs, but for those that belong to other backends.
    """
    if queue_names is None and (foreign := backend.foreign_queues()):
        return sorted(waiting_queues(connections[backend.database]) - foreign)
    return queue_names


class _InTest(attempt.Executor):
    """Calls tasks like a slot of a worker. *connections* are those that pretend to be in autocommit."""

    finalizes = True

    def __init__(self, database: str, claim: Claim, connections: list[Autocommit]) -> None:
        self._database = database
        self._claim = claim
        self._connections = connections
        self._is_atomic = False

    @property
    def database(self) -> str:  # type: ignore[override]
        return self._database

    def call(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        returned = super().call(task, args, kwargs)
        for connection in self._connections:
            connection.refuse_open_transaction(self._is_atomic and connection.alias == self._database)
        if not self._connections:
            check_no_open_transactions(self._database if self._is_atomic else None)
        return returned

    def atomically(self, perform: Callable[[], Succeeded]) -> Succeeded:
        self._is_atomic = True
        return atomically(self._database, self._claim, perform)
