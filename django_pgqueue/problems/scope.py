"""The scope of a health or problem check: which workers and queues it covers, and its thresholds."""

from collections.abc import Iterable
from dataclasses import dataclass

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.health import ReportedWorker
from django_pgqueue.db.workers import SILENT_AFTER_SECONDS

MAX_WAIT_SECONDS = 300.0


@dataclass(frozen=True)
class Scope:
    """
    The queues of *backend* to check: *requested_queues*, or all of them if that is empty.

    A due job may wait for *max_wait* seconds. After *silent_after* seconds, a worker without a heartbeat counts as dead
    and a control loop without an iteration as stalled. With a *hostname*, only that host's workers are checked; jobs
    are not, because one host is not responsible for them.
    """

    backend: str
    database: str
    queues: frozenset[str]  # from TASKS; empty if the backend accepts any name
    foreign_queues: frozenset[str]  # owned by other backends on the same database
    requested_queues: frozenset[str] = frozenset()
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
        """Build the scope for *backend*. Raises ``ImproperlyConfigured`` if its options are invalid."""
        return cls(
            backend=backend.alias,
            database=backend.database,
            queues=frozenset(backend.queues),
            foreign_queues=frozenset(backend.foreign_queues()),
            requested_queues=frozenset(queue_names),
            hostname=hostname,
            max_wait=max_wait,
            silent_after=silent_after,
        )

    def includes_queue(self, queue_name: str) -> bool:
        return queue_name in self.requested_queues if self.requested_queues else queue_name not in self.foreign_queues

    def live_workers(self, workers: Iterable[ReportedWorker]) -> list[ReportedWorker]:
        """Return the *workers* that are in scope and have a recent heartbeat."""
        return [
            # A host's probe must not fail because of a drain: a restart would end it.
            worker if self.hostname is None else worker._replace(is_drained=False)
            for worker in workers
            if worker.seconds_since_seen <= self.silent_after
            and worker.backend in (None, self.backend)
            and self.hostname in (None, worker.hostname)
        ]


def serves(worker: ReportedWorker, queue_name: str) -> bool:
    """Whether *worker* claims jobs from the queue."""
    return not worker.is_drained and is_assigned(worker, queue_name)


def is_assigned(worker: ReportedWorker, queue_name: str) -> bool:
    """Whether the queue is among those of *worker*. Old releases don't report theirs, and are assumed to have all."""
    return worker.serves is None or Queues.of(worker.serves).serves(queue_name)
