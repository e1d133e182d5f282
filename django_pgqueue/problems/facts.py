"""What the database says about workers and jobs, read once for all problems."""

from collections.abc import Mapping
from operator import attrgetter
from typing import NamedTuple

from django_pgqueue.db import health
from django_pgqueue.db.base import Connection
from django_pgqueue.db.claim import due
from django_pgqueue.db.health import JobOfUnknownTask, LongRunning, RefusedJob
from django_pgqueue.db.limits.blocked_jobs import Blocked, StandingLane, blocked, standing_lanes
from django_pgqueue.db.locks import Wait, waits
from django_pgqueue.db.paused_queues import Pause
from django_pgqueue.db.scan import Band, sweep

from .scope import Question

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

    due: list[Band]
    counts: dict[str, int]
    unknown: JobOfUnknownTask | None
    refused: list[RefusedJob]
    running: list[LongRunning]
    waits: list[Wait]
    standing: list[StandingLane]
    outages: list[Pause]
    blocked: int = 0

    @classmethod
    def read(
        cls, connection: Connection, question: Question, pauses: list[Pause], counted: Mapping[str, int]
    ) -> "JobFacts":
        """Read them all, but for the due jobs of the queues that are *counted* already."""
        paused = {pause.queue_name for pause in pauses}
        away = {pause.queue_name: pause for pause in pauses if pause.is_outage}
        bands = [
            band
            for band in sweep(connection, sorted(question.asked_for) or None)
            if question.is_about(band.queue_name) and band.queue_name not in paused
        ]
        in_lanes = [
            each
            for each in blocked(connection)
            if question.is_about(each.band.queue_name) and each.band.queue_name not in paused
        ]
        due_bands = due([*bands, *(each.band for each in in_lanes if each.ready)])
        return cls(
            due=due_bands,
            counts=_count_due(connection, due_bands, in_lanes, counted),
            unknown=health.job_of_unknown_task(connection, bands, question.max_wait),
            refused=[
                job
                for job in health.refused_jobs(connection, question.silent_after)
                if question.is_about(job.queue_name)
            ],
            running=health.long_running(connection, BUSY_AFTER_SECONDS),
            waits=waits(connection, BLOCKED_AFTER_SECONDS),
            standing=[
                lane
                for lane in standing_lanes(connection, max(HUNG_AFTER_SECONDS, question.max_wait))
                if question.is_about(lane.queue_name) and lane.holder_queue not in away
            ],
            outages=list(away.values()),
            blocked=sum(each.waiting for each in in_lanes),
        )


def _count_due(
    connection: Connection, bands: list[Band], in_lanes: list[Blocked], counted: Mapping[str, int]
) -> dict[str, int]:
    oldest_first = dict.fromkeys(band.queue_name for band in sorted(bands, key=attrgetter("due_in")))
    names = list(oldest_first)[:COUNTED_QUEUES]
    known = {name: int(counted[name]) for name in names if counted.get(name)}
    others = {(band.queue_name, band.priority): band for band in bands if band.queue_name in {*names} - {*known}}
    counts = health.count_due(connection, list(others.values()))
    for band, ready, _ in in_lanes:
        if band.queue_name in counts:
            counts[band.queue_name] += ready
    return known | counts


NO_JOBS = JobFacts([], {}, None, [], [], [], [], [])
