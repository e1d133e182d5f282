"""What is looked at when somebody asks whether something is wrong."""

from collections.abc import Iterable
from dataclasses import dataclass

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.health import ReportedWorker

MAX_WAIT_SECONDS = 300.0
SILENT_AFTER_SECONDS = 30.0  # a worker reports itself, and an idle loop turns, every 10 s


@dataclass(frozen=True)
class Scope:
    """
    What to look at: *backend*, and those of its queues that are *asked_for*, or all of them if none is.

    A job may be available for *max_wait* seconds before it runs. A worker counts as dead if it has not reported for
    *silent_after* seconds, and a control loop as stuck if it has not turned for as long. With a *hostname*, only the
    workers of that host are looked at, and no jobs, because they are not responsible for the jobs of others.
    """

    backend: str
    database: str
    queues: frozenset[str]  # those in TASKS; empty if the backend takes any name
    foreign_queues: frozenset[str]  # those of other backends on the same database
    asked_for: frozenset[str] = frozenset()
    hostname: str | None = None
    max_wait: float = MAX_WAIT_SECONDS
    silent_after: float = SILENT_AFTER_SECONDS

    @classmethod
    def for_backend(
        cls,
        backend: PgQueueBackend,
        queue_names: Iterable[str] = (),
        *,
        hostname: str | None = None,
        max_wait: float = MAX_WAIT_SECONDS,
        silent_after: float = SILENT_AFTER_SECONDS,
    ) -> "Scope":
        """Ask about *backend*. Raises ``ImproperlyConfigured`` if its options are wrong."""
        return cls(
            backend=backend.alias,
            database=backend.database,
            queues=frozenset(backend.queues),
            foreign_queues=frozenset(backend.foreign_queues()),
            asked_for=frozenset(queue_names),
            hostname=hostname,
            max_wait=max_wait,
            silent_after=silent_after,
        )

    def is_about(self, queue_name: str) -> bool:
        return queue_name in self.asked_for if self.asked_for else queue_name not in self.foreign_queues

    def workers_among(self, workers: Iterable[ReportedWorker]) -> list[ReportedWorker]:
        """Return those of *workers* that live and that the question is about."""
        return [
            worker
            for worker in workers
            if worker.seconds_since_seen <= self.silent_after
            and worker.backend in (None, self.backend)
            and self.hostname in (None, worker.hostname)
        ]


def serves(worker: ReportedWorker, queue_name: str) -> bool:
    """Whether *worker* serves the queue. One of an earlier release does not report its queues, and counts for all."""
    return worker.serves is None or Queues.of(worker.serves).serves(queue_name)
