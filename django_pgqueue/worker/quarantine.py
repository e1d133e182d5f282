"""
The jobs whose rows the database refuses to write, because of a trigger or a constraint of the project, for example.

Such a job is left out of later statements, or it would make each of them fail for all other jobs, too. It is named once
in the log, and in the worker's own row, where `health` finds it. It is tried again after a pause, which doubles each
time. When one of these jobs can be written after all, its cause may be gone for all, and all are tried again.
"""

import logging
import time
from collections.abc import Callable, Collection, Iterable, Sequence

import psycopg

from django_pgqueue.db import maintenance
from django_pgqueue.db.base import Connection
from django_pgqueue.db.batches import savepoint, write_isolating_errors
from django_pgqueue.db.connection import Session
from django_pgqueue.db.leases import Running

logger = logging.getLogger("django_pgqueue")

FIRST_PAUSE_SECONDS = 10.0
LONGEST_PAUSE_SECONDS = 600.0
FORGET_SECONDS = 3_600.0  # after its pause; another worker has written the job meanwhile, or it was deleted
MAX_LISTED_JOBS = 20  # jobs in one line of the log, and in the worker's row


class Quarantine:
    """For one thread. *doing* is what the database refuses, as a word for the log such as "claimed"."""

    def __init__(self, action: str) -> None:
        self._action = action
        self._next_at: dict[int, float] = {}  # by the job's id; monotonic
        self._pauses: dict[int, float] = {}
        self._unreported: dict[int, str] = {}

    def __contains__(self, job_id: int) -> bool:
        return job_id in self._next_at

    @property
    def excluded_ids(self) -> Collection[int]:
        """The ids of the jobs that a statement must not touch now."""
        if not self._next_at:
            return ()
        now = time.monotonic()
        return [job_id for job_id, next_at in self._next_at.items() if next_at > now]

    def write(
        self, connection: Connection, jobs: Sequence[Running], write: Callable[[Sequence[Running]], object]
    ) -> list[Running]:
        """Call *write* for *jobs* in the open transaction. Return those that the database did not refuse."""

        def write_in_savepoint(part: Sequence[Running]) -> None:
            with savepoint(connection):
                write(part)

        refused = {job.id: error for job, error in write_isolating_errors(jobs, write_in_savepoint)}
        self.add(refused.items())
        written = [job for job in jobs if job.id not in refused]
        self.written(job.id for job in written)
        return written

    def add(self, refused: Iterable[tuple[int, BaseException]]) -> None:
        """Add *refused* jobs, given by id, each with the database's error. Call `report` after the transaction."""
        now = time.monotonic()
        for job_id, error in refused:
            pause = self._pauses.get(job_id, FIRST_PAUSE_SECONDS / 2) * 2
            self._pauses[job_id] = min(pause, LONGEST_PAUSE_SECONDS)
            self._next_at[job_id] = now + self._pauses[job_id]
            self._unreported[job_id] = " ".join(str(error).split())
        for job_id in [job_id for job_id, next_at in self._next_at.items() if next_at < now - FORGET_SECONDS]:
            del self._next_at[job_id], self._pauses[job_id]

    def written(self, ids: Iterable[int]) -> None:
        """Note that the jobs with *ids* were written. If one of them had been refused, try all others again, too."""
        if self._next_at and (recovered := self._next_at.keys() & set(ids)):
            for job_id in recovered:
                del self._next_at[job_id], self._pauses[job_id]
            self._next_at = dict.fromkeys(self._next_at, time.monotonic())

    def report(self, session: Session, worker_name: str) -> None:
        """Name the jobs that were added since the last call in the worker's row, and new ones in the log, too."""
        if not self._unreported:
            return
        unreported, self._unreported = self._unreported, {}
        new_ids = [job_id for job_id in unreported if self._pauses.get(job_id) == FIRST_PAUSE_SECONDS]
        if new_ids:
            logger.error(
                "The database refuses to let %s be %s: %s. Others go on, and this is tried again now and then. Mend "
                "what refuses it: a trigger or a constraint of table django_pgqueue_job, or a number at its maximum.",
                _format_ids(new_ids),
                self._action,
                unreported[new_ids[0]].rstrip("."),
            )
        listed = dict(list(unreported.items())[:MAX_LISTED_JOBS])
        try:
            with session.single() as connection:
                maintenance.report_refused(connection, worker_name, listed, MAX_LISTED_JOBS)
        except psycopg.Error as error:
            logger.debug("What the database refuses could not be written to the worker's row: %s", error)


def _format_ids(ids: Sequence[int]) -> str:
    if len(ids) == 1:
        return f"job {ids[0]}"
    more = f" and {len(ids) - MAX_LISTED_JOBS} others" if len(ids) > MAX_LISTED_JOBS else ""
    return f"jobs {', '.join(map(str, ids[:MAX_LISTED_JOBS]))}{more}"
