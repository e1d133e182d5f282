"""
Answer Celery's remote control commands from the tables.

The workers of one host appear as the node ``celery@<host>``. Replies have the form that Celery's workers give them.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from django.db.models.functions import Now
from kombu.utils.functional import maybe_list

from django_pgqueue.models import Job, Worker

from . import jobs, revocation
from .conf import Options, loaded_app

MAX_SCHEDULED = 1_000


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
            {"eta": job.available_at.isoformat(), "priority": job.priority, "request": request}
            for job in later
            for request in self._describe([job], safe=bool(safe))
        ]

    def query_task(self, ids: list[str]) -> dict[str, Any]:
        waiting = self._describe(self._waiting().filter(jobs.with_ids(ids)))
        found = {"reserved": [*waiting, *self.reserved()], "active": self.active()}
        return {
            each["id"]: [state, each] for state, requests in found.items() for each in requests if each["id"] in ids
        }

    def registered(self, taskinfoitems: Any = None) -> list[str]:
        return sorted(name for name in loaded_app().tasks if not name.startswith("celery."))

    def active_queues(self) -> list[dict[str, Any]]:
        names = {*loaded_app().amqp.queues, *(self.options.task_backend.queues - {"default"})}
        return [{"name": name} for name in sorted(names) if any(self._serves(each, name) for each in self.workers)]

    def stats(self) -> dict[str, Any]:
        slots = sum(worker.concurrency for worker in self.workers)
        return {"pid": self.workers[0].process_id, "pool": {"implementation": "pgqueue", "max-concurrency": slots}}

    def _serves(self, worker: Worker, celery_queue: str) -> bool:
        name, serves = self.options.queue_name(celery_queue), worker.serves or {}
        return name in (serves.get("named") or [name]) and name not in serves.get("excluded", ())

    def _claimed(self) -> list[Job]:
        owners = tuple(f"{worker.name}:" for worker in self.workers)
        return [job for job in jobs.celery_jobs(self.options, "running") if job.claimed_by.startswith(owners)]

    def _waiting(self) -> Any:
        waiting = jobs.celery_jobs(self.options, "pending", "blocked")
        return waiting if self.is_first else waiting.none()

    def _describe(self, found: Iterable[Job], *, safe: bool = False) -> Iterator[dict[str, Any]]:
        for job in found:
            if request := jobs.request_of(job):
                started_at = job.claimed_at if jobs.has_started(job) else None
                yield request.info(safe=safe) | {
                    "hostname": self.name,
                    "time_start": started_at and started_at.timestamp(),
                    "acknowledged": started_at is not None and not request.task.acks_late,
                }


QUERIES: dict[str, Callable[..., Any]] = {
    name: getattr(Node, name)
    for name in ("ping", "active", "reserved", "scheduled", "query_task", "registered", "active_queues", "stats")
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
    waiting = jobs.celery_jobs(options, "pending", "blocked")
    return waiting.filter(queue_name=options.queue_name(celery_queue), available_at__lte=Now())


def _nodes(command: Mapping[str, Any], options: Options) -> list[Node]:
    """Return the nodes that *command* is addressed to."""
    workers = Worker.objects.using(options.task_backend.database)
    by_name = defaultdict(list)
    for worker in workers.alive().filter(backend=options.backend).order_by("pk"):
        by_name[jobs.node_name(worker.hostname)].append(worker)
    nodes = [Node(name, members, options, not index) for index, (name, members) in enumerate(by_name.items())]
    if command.get("destination"):
        return [node for node in nodes if node.name in command["destination"]]
    return nodes  # Celery applies a pattern to the replies
