"""What a worker is told to do, by the flags of ``runworker`` and the options of its backend."""

import json
from dataclasses import asdict, dataclass, field, fields

from django_pgqueue.core.conf import Notify
from django_pgqueue.core.queues import Queues

MAX_BUFFERED = 4_000  # jobs that wait in a child until a slot is free
SUPERVISOR_CONNECTIONS = 3


def max_claims(slots: int) -> int:
    """Return how many jobs a child with *slots* may hold: those that run, wait or are to be settled."""
    return slots + 2 * MAX_BUFFERED


@dataclass(frozen=True, slots=True)
class WorkerConfig:
    """
    A worker runs *processes* children, each with *concurrency* slots. All durations are in seconds.

    A child is replaced once it has run *max_jobs*, or uses more than *max_memory* megabytes. A job whose process died
    runs again after *constant_delay*, or after the default delay if that is ``None``.

    A new field needs a default, since the supervisor that starts a child may be of an older release (see `messages`).
    """

    backend: str
    database: str
    queues: Queues
    concurrency: int
    processes: int
    max_jobs: int | None
    max_memory: int | None
    burst: bool
    grace: float
    lease: float
    poll: float
    retention: float | None
    constant_delay: float | None
    log_level: int
    notify: Notify = "asleep"
    foreign_backends: tuple[str, ...] = ()  # other backends on the same database, which prune their own jobs
    database_names: dict[str, str] = field(default_factory=dict)  # of the databases that tasks may use, by alias
    max_connections: int | None = None  # of the tasks in each child, to each database; None follows the server

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "WorkerConfig":
        """
        Read what `to_json` has written, perhaps in another release: unknown fields are ignored, and missing ones have
        their default.
        """
        values = json.loads(text)
        values["queues"] = Queues.of(values["queues"])
        values["foreign_backends"] = tuple(values["foreign_backends"])
        known = {field.name for field in fields(cls)}
        return cls(**{name: value for name, value in values.items() if name in known})

    @property
    def slots(self) -> int:
        """How many jobs the worker runs at the same time."""
        return self.concurrency * self.processes

    @property
    def connections(self) -> int:
        """How many connections the worker has when every running task has one."""
        task_connections = min(self.max_connections or self.concurrency, self.concurrency)
        return SUPERVISOR_CONNECTIONS + self.processes * (1 + task_connections)

    @property
    def renewal_interval(self) -> float:
        """A third of a lease, so that one renewal may fail and another be late."""
        return self.lease / 3
