"""
Answer Celery's remote control commands from the tables.

The workers of one host appear as the node ``celery@<host>``. Replies have the form that Celery's workers give them.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, NamedTuple

from celery.worker import control as worker_control
from django.db.models.functions import Now
from kombu.utils.functional import maybe_list

from django_pgqueue.core.names import owner_prefix, pid_from_owner
from django_pgqueue.models import Job, Worker

from . import jobs, revocation
from .conf import Options, loaded_app

MAX_SCHEDULED = 1_000
RESOURCES = (
    *("utime", "stime", "maxrss", "ixrss", "idrss", "isrss", "minflt", "majflt"),
    *("nswap", "inblock", "oublock", "msgsnd", "msgrcv", "nsignals", "nvcsw", "nivcsw"),
)
TIMER_PRIORITY = 6  # Celery reports that of its timer's entry, not the task's


class Node(NamedTuple):
    """The live *workers* of one host. Jobs that no worker has claimed are reported by the node that *is_first*."""

    name: str
    workers: list[Worker]
    options: Options
    is_first: bool

    def ping(self) -> dict[str, str]:
        return {"ok": "pong"}

    def active(self, safe: bool | None = False) -> list[dict[str, Any]]:
        return list(self._describe(filter(jobs.has_started, self._claimed()), safe=bool(safe)))

    def reserved(self, safe: bool | None = False) -> list[dict[str, Any]]:
        return list(self._describe((job for job in self._claimed() if not jobs.has_started(job)), safe=bool(safe)))

    def scheduled(self, safe: bool | None = False) -> list[dict[str, Any]]:
        later = self._waiting().filter(available_at__gt=Now()).order_by("available_at")[:MAX_SCHEDULED]
        return [
            {"eta": job.available_at.isoformat(), "priority": TIMER_PRIORITY, "request": request}
            for job in later
            for request in self._describe([job], safe=bool(safe))
        ]

    def query_task(self, ids: list[str]) -> dict[str, Any]:
        waiting = self._describe(jobs.with_ids(ids, self.options, "pending", "blocked") if self.is_first else [])
        found = {"reserved": [*waiting, *self.reserved()], "active": self.active()}
        return {
            each["id"]: [state, each] for state, requests in found.items() for each in requests if each["id"] in ids
        }

    def registered(self, taskinfoitems: Any = None, builtins: bool = False) -> list[str]:
        return worker_control.registered(self._state, taskinfoitems, builtins)

    def conf(self, with_defaults: bool = False) -> dict[str, Any]:
        return worker_control.conf(self._state, with_defaults)

    def report(self) -> dict[str, str]:
        return worker_control.report(self._state)

    def clock(self) -> dict[str, int]:
        return worker_control.clock(self._state)

    def revoked(self) -> list[str]:
        return revocation.pending_ids(self.options)

    def active_queues(self) -> list[dict[str, Any]]:
        app, configured = loaded_app(), loaded_app().amqp.queues
        named = {name for worker in self.workers for name in (worker.serves or {}).get("named") or ()}
        names = {*configured, *((self.options.task_backend.queues | named) - {"default"})}
        return [
            (configured.get(name) or app.amqp.queues.new_missing(name)).as_dict(recurse=True)
            for name in sorted(names)
            if any(self.serves(worker, name) for worker in self.workers)
        ]

    def stats(self) -> dict[str, Any]:
        """What only the worker's own process knows is empty or zero."""
        app, oldest = loaded_app(), self.workers[0]
        slots = sum(worker.concurrency for worker in self.workers)
        return {
            "broker": {name: value for name, value in app.connection_for_read().info().items() if name != "password"},
            "clock": str(app.clock),
            "pid": oldest.process_id,
            "pool": {
                "implementation": "pgqueue",
                "max-concurrency": slots,
                "max-tasks-per-child": "N/A",
                "processes": sorted({pid_from_owner(job.claimed_by or "") for job in self._claimed()}),
                "put-guarded-by-semaphore": False,
                "timeouts": [app.conf.task_soft_time_limit or 0, app.conf.task_time_limit or 0],
                "writes": "N/A",
            },
            "prefetch_count": slots,
            "rusage": dict.fromkeys(RESOURCES, 0),
            "total": {},
            "uptime": round((oldest.seen_at + oldest.silence - oldest.started_at).total_seconds()),
        }

    @property
    def _state(self) -> Any:
        return SimpleNamespace(app=loaded_app())

    def serves(self, worker: Worker, celery_queue: str) -> bool:
        name, serves = self.options.queue_name(celery_queue), worker.serves or {}
        return name in (serves.get("named") or [name]) and name not in serves.get("excluded", ())

    def _claimed(self) -> list[Job]:
        owners = tuple(owner_prefix(worker.name) for worker in self.workers)
        return [job for job in jobs.celery_jobs(self.options, "running") if job.claimed_by.startswith(owners)]

    def _waiting(self) -> Any:
        waiting = jobs.queued_jobs(self.options)
        return waiting if self.is_first else waiting.none()

    def _describe(self, found: Iterable[Job], *, safe: bool = False) -> Iterator[dict[str, Any]]:
        for job in found:
            if request := jobs.request_of(job):
                started_at = job.claimed_at if jobs.has_started(job) else None
                yield request.info(safe=safe) | {
                    "hostname": self.name,
                    "worker_pid": started_at and pid_from_owner(job.claimed_by or ""),
                    "time_start": started_at and started_at.timestamp(),
                    "acknowledged": started_at is not None and not request.task.acks_late,
                }


QUERIES: dict[str, Callable[..., Any]] = {
    name: getattr(Node, name)
    for name in (
        *("ping", "active", "reserved", "scheduled", "query_task", "revoked"),
        *("registered", "active_queues", "stats", "conf", "report", "clock"),
    )
}


def execute(command: Mapping[str, Any], options: Options) -> list[dict[str, Any]]:
    """Execute *command* and return each node's reply. Raise ``NotImplementedError`` if it has no counterpart here."""
    method, arguments = command["method"], command["arguments"]
    if method in QUERIES:
        return [{node.name: QUERIES[method](node, **arguments)} for node in _nodes(command, options)]
    terminate = bool(arguments.get("terminate"))
    if method == "revoke":
        ids = maybe_list(arguments["task_id"]) or []
        revocation.revoke_ids(ids, options, terminate=terminate)
        text = f"tasks {set(ids)} flagged as revoked"
    elif method == "revoke_by_stamped_headers":
        revocation.revoke_stamps(arguments["headers"], options, terminate=terminate)
        text = f"headers {arguments['headers']} {'revoked' if terminate else 'flagged as revoked, but not terminated'}"
    else:
        raise NotImplementedError(
            f"pgqueue:// doesn't support the remote control command {method!r}, only revoke, {', '.join(QUERIES)}. "
            "See `manage.py pgqueue --help` for ways to control workers."
        )
    return [{node.name: {"ok": text}} for node in _nodes(command, options)] if command.get("ticket") else []


def due_jobs(celery_queue: str, options: Options) -> Any:
    """Return the jobs that a broker would hold in *celery_queue*. Those with a future ETA would be at a worker."""
    waiting = jobs.queued_jobs(options)
    return waiting.filter(queue_name=options.queue_name(celery_queue), available_at__lte=Now())


def list_messages(celery_queue: str, start: int, end: int, options: Options) -> list[bytes]:
    """Return the due messages of *celery_queue* as Redis's LRANGE does."""
    next_first = due_jobs(celery_queue, options).order_by("-priority", "available_at", "pk")
    if start >= 0 or end >= 0:
        length = next_first.count()
        start, end = (index if index < 0 else index - length for index in (start, end))
    found = list(next_first[max(-end - 1, 0) : max(-start, 0)])
    return [message.to_redis(job.available_at) for job in reversed(found) if (message := jobs.message_of(job))]


def count_consumers(celery_queue: str, options: Options) -> int:
    return sum(node.serves(worker, celery_queue) for node in _nodes({}, options) for worker in node.workers)


def _nodes(command: Mapping[str, Any], options: Options) -> list[Node]:
    """Return the nodes that *command* is addressed to."""
    workers = Worker.objects.using(options.task_backend.database)
    by_name = defaultdict(list)
    for worker in workers.alive().with_silence().filter(backend=options.backend).order_by("pk"):
        by_name[jobs.node_name(worker.hostname)].append(worker)
    nodes = [Node(name, members, options, not index) for index, (name, members) in enumerate(by_name.items())]
    if command.get("destination"):
        return [node for node in nodes if node.name in command["destination"]]
    return nodes  # Celery applies a pattern to the replies
