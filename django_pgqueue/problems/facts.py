"""What the database says about workers and jobs, read once for all problems."""

from collections.abc import Mapping
from operator import attrgetter
from typing import NamedTuple

from django_pgqueue.db import health
from django_pgqueue.db.base import Connection
from django_pgqueue.db.claim import due
from django_pgqueue.db.health import JobOfUnknownTask, LongRunning, RefusedJob
from django_pgqueue.db.limits.blocked_jobs import Blocked, StalledGroup, blocked, stalled_groups
from django_pgqueue.db.locks import Wait, waits
from django_pgqueue.db.paused_queues import Pause
from django_pgqueue.db.scan import QueueRange, scan_queues

from .scope import Scope

BUSY_AFTER_SECONDS = 60.0  # how long jobs run before anybody asks why
HUNG_AFTER_SECONDS = 3_600.0  # after this a job that others wait for may never end
BLOCKED_AFTER_SECONDS = 30.0  # how long a session may wait for a lock

COUNTED_QUEUES = 8  # of those whose jobs have waited for longest


class JobFacts(NamedTuple):
    """
    The jobs of the queues that a question is about, and that are not paused.

    *due* are the bands with jobs that could run now. *counts* says how many these are, for the queues whose jobs have
    waited for longest. So many others are *blocked*: they wait for their order or limit.
    """

    due: list[QueueRange]
    counts: dict[str, int]
    unknown: JobOfUnknownTask | None
    refused: list[RefusedJob]
    running: list[LongRunning]
    waits: list[Wait]
    standing: list[StalledGroup]
    outages: list[Pause]
    blocked: int = 0

    @classmethod
    def read(cls, connection: Connection, scope: Scope, pauses: list[Pause], counted: Mapping[str, int]) -> "JobFacts":
        """Read them all, but for the due jobs of the queues that are *counted* already."""
        paused = {pause.queue_name for pause in pauses}
        away = {pause.queue_name: pause for pause in pauses if pause.is_outage}
        ranges = [
            queue_range
            for queue_range in scan_queues(connection, sorted(scope.asked_for) or None)
            if scope.is_about(queue_range.queue_name) and queue_range.queue_name not in paused
        ]
        in_lanes = [
            each
            for each in blocked(connection)
            if scope.is_about(each.queue_range.queue_name) and each.queue_range.queue_name not in paused
        ]
        due_bands = due([*ranges, *(each.queue_range for each in in_lanes if each.ready)])
        return cls(
            due=due_bands,
            counts=_count_due(connection, due_bands, in_lanes, counted),
            unknown=health.job_of_unknown_task(connection, ranges, scope.max_wait),
            refused=[
                job for job in health.refused_jobs(connection, scope.silent_after) if scope.is_about(job.queue_name)
            ],
            running=health.long_running(connection, BUSY_AFTER_SECONDS),
            waits=waits(connection, BLOCKED_AFTER_SECONDS),
            standing=[
                lane
                for lane in stalled_groups(connection, max(HUNG_AFTER_SECONDS, scope.max_wait))
                if scope.is_about(lane.queue_name) and lane.holder_queue not in away
            ],
            outages=list(away.values()),
            blocked=sum(each.waiting for each in in_lanes),
        )


def _count_due(
    connection: Connection, ranges: list[QueueRange], in_lanes: list[Blocked], counted: Mapping[str, int]
) -> dict[str, int]:
    oldest_first = dict.fromkeys(queue_range.queue_name for queue_range in sorted(ranges, key=attrgetter("due_in")))
    names = list(oldest_first)[:COUNTED_QUEUES]
    known = {name: int(counted[name]) for name in names if counted.get(name)}
    others = {
        (queue_range.queue_name, queue_range.priority): queue_range
        for queue_range in ranges
        if queue_range.queue_name in {*names} - {*known}
    }
    counts = health.count_due(connection, list(others.values()))
    for queue_range, ready, _ in in_lanes:
        if queue_range.queue_name in counts:
            counts[queue_range.queue_name] += ready
    return known | counts


NO_JOBS = JobFacts([], {}, None, [], [], [], [], [])
