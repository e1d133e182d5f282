"""
Answer Celery's remote control commands from the tables.

The workers of one host appear as the node ``celery@<host>``. Replies have the form that Celery's workers give them.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from celery.worker import control as worker_control
from django.db.models import QuerySet
from django.db.models.functions import Now
from kombu.utils.functional import maybe_list

from django_pgqueue.core.names import owner_prefix, pid_from_owner
from django_pgqueue.models import Job, Worker

from . import broker_queues, jobs, revocation
from .conf import Options, loaded_app

MAX_SCHEDULED = 1_000
RESOURCES = (
    *("utime", "stime", "maxrss", "ixrss", "idrss", "isrss", "minflt", "majflt"),
    *("nswap", "inblock", "oublock", "msgsnd", "msgrcv", "nsignals", "nvcsw", "nivcsw"),
)
TIMER_PRIORITY = 6  # Celery reports that of its timer's entry, not the task's

QUERIES: dict[str, Callable[..., Any]] = {}


def _query[F: Callable[..., Any]](method: F) -> F:
    """Make *method* the answer to the command of the same name."""
    QUERIES[method.__name__] = method
    return method


@dataclass(frozen=True)
class Node:
    """The live *workers* of one host. Jobs that no worker has claimed are reported by the node that *is_first*."""

    name: str
    workers: list[Worker]
    options: Options
    is_first: bool

    @_query
    def ping(self) -> dict[str, str]:
        return {"ok": "pong"}

    @_query
    def active(self, safe: bool | None = False) -> list[dict[str, Any]]:
        return list(self._describe(filter(jobs.has_started, self._claimed()), safe=bool(safe)))

    @_query
    def reserved(self, safe: bool | None = False) -> list[dict[str, Any]]:
        return list(self._describe((job for job in self._claimed() if not jobs.has_started(job)), safe=bool(safe)))

    @_query
    def scheduled(self, safe: bool | None = False) -> list[dict[str, Any]]:
        later = self._waiting().filter(available_at__gt=Now()).order_by("available_at")[:MAX_SCHEDULED]
        return [
            {"eta": job.available_at.isoformat(), "priority": TIMER_PRIORITY, "request": request}
            for job in later
            for request in self._describe([job], safe=bool(safe))
        ]

    @_query
    def query_task(self, ids: list[str]) -> dict[str, Any]:
        waiting = self._describe(jobs.with_ids(ids, self.options, "pending", "blocked") if self.is_first else [])
        found = {"reserved": [*waiting, *self.reserved()], "active": self.active()}
        return {
            each["id"]: [state, each] for state, requests in found.items() for each in requests if each["id"] in ids
        }

    @_query
    def revoked(self) -> list[str]:
        return revocation.pending_ids(self.options)

    @_query
    def registered(self, taskinfoitems: Any = None, builtins: bool = False) -> list[str]:
        return worker_control.registered(self._state, taskinfoitems, builtins)

    @_query
    def active_queues(self) -> list[dict[str, Any]]:
        app, configured = loaded_app(), loaded_app().amqp.queues
        named = {name for worker in self.workers for name in (worker.serves or {}).get("named") or ()}
        names = {*configured, *((self.options.task_backend.queues | named) - {"default"})}
        return [
            (configured.get(name) or app.amqp.queues.new_missing(name)).as_dict(recurse=True)
            for name in sorted(names)
            if any(broker_queues.serves(worker, name, self.options) for worker in self.workers)
        ]

    @_query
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

    @_query
    def conf(self, with_defaults: bool = False) -> dict[str, Any]:
        return worker_control.conf(self._state, with_defaults)

    @_query
    def report(self) -> dict[str, str]:
        return worker_control.report(self._state)

    @_query
    def clock(self) -> dict[str, int]:
        return worker_control.clock(self._state)

    @property
    def _state(self) -> Any:
        return SimpleNamespace(app=loaded_app())

    def _claimed(self) -> list[Job]:
        owners = tuple(owner_prefix(worker.name) for worker in self.workers)
        return [job for job in jobs.celery_jobs(self.options, "running") if job.claimed_by.startswith(owners)]

    def _waiting(self) -> QuerySet[Job]:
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


def _nodes(command: Mapping[str, Any], options: Options) -> list[Node]:
    """Return the nodes that *command* is addressed to."""
    by_name = defaultdict(list)
    for worker in broker_queues.live_workers(options):
        by_name[jobs.node_name(worker.hostname)].append(worker)
    nodes = [Node(name, members, options, not index) for index, (name, members) in enumerate(by_name.items())]
    if command.get("destination"):
        return [node for node in nodes if node.name in command["destination"]]
    return nodes  # Celery applies a pattern to the replies
