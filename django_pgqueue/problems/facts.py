"""What the database says about workers and jobs, read once for all problems."""

from collections.abc import Mapping
from operator import attrgetter
from typing import NamedTuple

from ..statements import health
from ..statements.claim import due
from ..statements.database import Connection
from ..statements.health import JobOfUnknownTask, LongRunning, RefusedJob
from ..statements.paused_queues import Pause
from ..statements.sessions import Wait, waits
from ..statements.sweep import Band, sweep
from ..statements.waiting import StandingLane, standing_lanes
from .question import Question

BUSY_AFTER_SECONDS = 60.0  # how long jobs run before anybody asks why
HUNG_AFTER_SECONDS = 3_600.0  # after this a job that others wait for may never end
BLOCKED_AFTER_SECONDS = 30.0  # how long a session may wait for a lock

COUNTED_QUEUES = 8  # of those whose jobs have waited for longest


class JobFacts(NamedTuple):
    """
    The jobs of the queues that a question is about, and that are not paused.

    *due* are the bands with jobs that could run now. *counts* says how many these are, for the queues whose jobs have
    waited for longest.
    """

    due: list[Band]
    counts: dict[str, int]
    unknown: JobOfUnknownTask | None
    refused: list[RefusedJob]
    running: list[LongRunning]
    waits: list[Wait]
    standing: list[StandingLane]
    outages: list[Pause]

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
        due_bands = due(bands)
        return cls(
            due=due_bands,
            counts=_count_due(connection, due_bands, counted),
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
                for lane in _standing_lanes(connection, max(HUNG_AFTER_SECONDS, question.max_wait))
                if question.is_about(lane.queue_name) and lane.holder_queue not in away
            ],
            outages=list(away.values()),
        )


def _count_due(connection: Connection, bands: list[Band], counted: Mapping[str, int]) -> dict[str, int]:
    oldest_first = dict.fromkeys(band.queue_name for band in sorted(bands, key=attrgetter("due_in")))
    names = list(oldest_first)[:COUNTED_QUEUES]
    known = {name: int(counted[name]) for name in names if counted.get(name)}
    others = [band for band in bands if band.queue_name in names and band.queue_name not in known]
    return known | health.count_due(connection, others)


def _standing_lanes(connection: Connection, longer_than: float) -> list[StandingLane]:
    knows_lanes = getattr(connection, "knows_lanes", True)  # not between an installation and ``migrate``
    return standing_lanes(connection, longer_than) if knows_lanes else []


NO_JOBS = JobFacts([], {}, None, [], [], [], [], [])
