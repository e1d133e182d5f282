"""
What a child does about the outages of queues (`db.outages`): it reports them, and takes turns at probing.

While it knows of one, it looks up the pauses about once a second by itself. Its supervisor would not tell it of an
outage that begins and ends between two of its own looks.
"""

import logging
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from operator import attrgetter

import psycopg

from django_pgqueue.core.outcomes import UNAVAILABLE_SECONDS, Claim, ClaimedJob, Released
from django_pgqueue.db import outages
from django_pgqueue.db.base import Connection
from django_pgqueue.db.claim import claim, due
from django_pgqueue.db.connection import Session
from django_pgqueue.db.paused_queues import Pause
from django_pgqueue.db.reconnect import describe
from django_pgqueue.db.scan import scan_queues
from django_pgqueue.exceptions import Unavailable
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.slots.job import InFlightJob

from .owner_names import OwnerNames

logger = logging.getLogger("django_pgqueue")

LOOK_SECONDS = 1.0  # or POLL_SECONDS, if that is less
LONGEST_DELAY_SECONDS = 30.0

INFINITY = float("inf")


class Probes:
    """
    For one control loop. At the moment *look_at* it calls `report`, looks up the pauses and passes them to `learn`.

    *to_probe* are the queues for which its next claim asks whether it is time for a probe.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self.poll_at = INFINITY  # monotonic
        self.to_probe: set[str] = set()
        self._config = config
        self._probes: dict[Claim, str] = {}  # with their queues; a slow one still runs when the next begins
        self._news: dict[str, str | None] = {}  # by queue: the reason of its outage, or None if that is over

    def collect(self, finished: Sequence[InFlightJob]) -> None:
        """Learn from *finished* jobs which outages have begun, go on, or are over."""
        for job in finished:
            assert job.attempted is not None
            outcome = job.attempted.outcome
            is_probe = bool(self._probes and self._probes.pop(job.claim, None))
            if type(outcome) is Released:  # for any other reason, this says nothing about an outage
                if isinstance(job.attempted.error, Unavailable):
                    self._note(job.row.queue_name, outcome.reason)
                    if not is_probe:
                        job.attempted = job.attempted._replace(outcome=replace(outcome, delay_seconds=_delay(job.row)))
            elif is_probe:
                self._note(job.row.queue_name, None)

    def report(self, session: Session) -> None:
        """Write what `collect` has learnt. It is tried once, so that it never holds up the jobs of other queues."""
        while self._news:
            queue_name, reason = self._news.popitem()
            try:
                with session.single() as connection:
                    if reason is None:
                        outages.end(connection, self._config.backend, queue_name)
                    else:
                        outages.report(connection, self._config.backend, queue_name, reason)
            except psycopg.Error as error:
                logger.warning("The outage of the queue %r cannot be written. %s", queue_name, describe(error))

    def learn(self, pauses: Sequence[Pause]) -> None:
        """Take note of the *pauses* that hold now. A queue that a person has paused, too, is not probed."""
        away = {
            pause.queue_name for pause in pauses if pause.is_outage and self._config.queues.serves(pause.queue_name)
        }
        self._probes = {probe: queue_name for probe, queue_name in self._probes.items() if queue_name in away}
        self.to_probe = away - {pause.queue_name for pause in pauses if not pause.is_outage}
        self.poll_at = time.monotonic() + min(self._config.poll, LOOK_SECONDS) if away else INFINITY

    def claim(self, connection: Connection, names: OwnerNames, left_out: Collection[int]) -> list[ClaimedJob]:
        """Claim a probe, if it is time for one and no other child was first. Jobs that are *left_out* stay."""
        while self.to_probe:
            queue_name = self.to_probe.pop()
            ranges = scan_queues(connection, [queue_name])
            # Priority is ignored, so that jobs take turns: one that always fails must not be every probe.
            due_bands = sorted(due(ranges), key=attrgetter("first_available_at"))
            if not due_bands and any(queue_range.due_in <= LONGEST_DELAY_SECONDS for queue_range in ranges):
                continue  # a job that met the outage will be due again soon
            if not outages.take_probe(connection, self._config.backend, queue_name):
                continue
            names.claiming()
            if jobs := claim(connection, due_bands, names.current, 1, self._config.lease, left_out):
                self._probes[jobs[0].claim] = queue_name
                return jobs
            # No job waits, so nobody could ever find out. A burst would be over before its next `report`.
            outages.end(connection, self._config.backend, queue_name)
            self.poll_at = 0.0
        return []

    def _note(self, queue_name: str, reason: str | None) -> None:
        self._news[queue_name] = reason
        self.poll_at = 0.0


def _delay(job: ClaimedJob) -> float:
    """
    Return how long a job waits that has begun an outage. The delay doubles each time that the job was released.

    If only this job is affected, another ends the outage, and the queue runs until this one is due again.
    """
    return min(UNAVAILABLE_SECONDS * 2 ** min(job.releases, 10), LONGEST_DELAY_SECONDS)
