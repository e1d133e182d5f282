"""
Apply the limits in this worker's code to jobs that were enqueued with other limits.

Admission reads the limits from the rows, as workers of earlier releases do. So the rows are updated. An outdated job is
noticed when a slot is about to start it, or by a periodic scan if its rate limit keeps it from being claimed. Then all
jobs like it are updated, too.

During a deploy, workers disagree. The newest one that serves a job's queue decides, and the others obey the rows.

This has its own thread, which starts when it is first needed, because it imports tasks and calls their key functions.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from queue import SimpleQueue

from django_pgqueue import registry
from django_pgqueue.core import serialization
from django_pgqueue.core.keys import Lane, current_lane
from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import execute
from django_pgqueue.db.connection import Session
from django_pgqueue.db.limits import updates
from django_pgqueue.db.limits.updates import LiveJob
from django_pgqueue.db.reconnect import describe
from django_pgqueue.worker.config import WorkerConfig

from ...compat import Task

logger = logging.getLogger("django_pgqueue")

SCAN_SECONDS = 15.0
BATCH_SIZE = 500
UPDATE_WAIT_SECONDS = 2.0  # of a slot, for its job to be updated
NEWER_WORKERS_SECONDS = 5.0  # how long a slot relies on the last answer
SEARCH_PAUSE_FACTOR = 10  # the backlog is searched for one kind of job during a tenth of the time at most


class LimitUpdater:
    """For a child of the worker *name*. *on_update* is called in another thread when the work is done."""

    def __init__(self, config: WorkerConfig, name: str, on_update: Callable[[], object]) -> None:
        self._config = config
        self._name = name
        self._on_update = on_update
        self._lock = threading.Lock()
        self._is_busy = False
        self._requests: SimpleQueue[tuple[LiveJob, threading.Event]] = SimpleQueue()
        self._is_scan_due = False
        self._newer: list[Queues] = []
        self._newer_checked_at = self._scanned_at = float("-inf")  # monotonic, like the next
        self._may_search_at: dict[tuple, float] = {}

    @property
    def is_busy(self) -> bool:
        return self._is_busy

    def is_outdated(self, claimed: ClaimedJob, task: Task) -> bool:
        """Whether *claimed* must be released, because its limits are not those of *task*. For a slot; it may wait."""
        lane = None if claimed.lane is None else Lane.from_limits(claimed.lane, claimed.limits or ())
        job = LiveJob(claimed.id, claimed.task_path, claimed.queue_name, claimed.args, claimed.kwargs, lane)
        if lane_for(job, task) == lane:
            return False
        if time.monotonic() - self._newer_checked_at > NEWER_WORKERS_SECONDS or self._is_authoritative(job):
            self._requests.put((job, is_done := threading.Event()))
            self._start()
            is_done.wait(UPDATE_WAIT_SECONDS)
        return self._is_authoritative(job)

    def scan_soon(self) -> None:
        """Search the lanes with a rate limit for outdated jobs, unless that was done lately."""
        if time.monotonic() - self._scanned_at >= SCAN_SECONDS:
            self._scanned_at = time.monotonic()
            self._is_scan_due = True
            self._start()

    def _is_authoritative(self, job: LiveJob) -> bool:
        return self._config.queues.serves(job.queue_name) and not any(q.serves(job.queue_name) for q in self._newer)

    def _start(self) -> None:
        with self._lock:
            if not self._is_busy:
                threading.Thread(target=self._work, name="pgqueue-limits", daemon=True).start()
                self._is_busy = True

    def _work(self) -> None:
        while True:
            try:
                with closing(Session(self._config.database, f"pgqueue limits {os.getpid()}")) as session:
                    self._update_all(session)
            except BaseException as error:  # a thread begins here; jobs that are still outdated will be noticed again
                logger.warning("The limits of waiting jobs could not be updated. %s", describe(error))
                time.sleep(UPDATE_WAIT_SECONDS)
                self._take_requests()
                self._is_scan_due = False
            with self._lock:
                if self._requests.empty() and not self._is_scan_due:
                    self._on_update()
                    self._is_busy = False
                    return

    def _update_all(self, session: Session) -> None:
        outdated = self._serve_requests(session)
        if self._is_scan_due:
            self._is_scan_due = False
            outdated += self._scan(session)
        while outdated:
            job = outdated.pop()
            kind = (job.task_path, job.lane and job.lane._replace(name=job.lane.kind))
            if (started_at := time.monotonic()) < self._may_search_at.get(kind, 0.0):
                continue
            with session.transaction() as connection:
                execute(connection, "SET LOCAL statement_timeout = '10min'")
                ids = updates.with_same_limits(connection, job)
            search_seconds = time.monotonic() - started_at
            count = 0
            for start in range(0, len(ids), BATCH_SIZE):
                count += self._update(session, ids[start : start + BATCH_SIZE])
                outdated += self._serve_requests(session) if not self._requests.empty() else ()
            self._may_search_at[kind] = time.monotonic() + SEARCH_PAUSE_FACTOR * search_seconds
            if count:
                logger.info("Applied the current limits of %s to its backlog of %d jobs.", job.task_path, count)

    def _take_requests(self) -> list[tuple[LiveJob, threading.Event]]:
        return [self._requests.get() for _ in range(self._requests.qsize())]

    def _serve_requests(self, session: Session) -> list[LiveJob]:
        """Update the jobs for which slots wait, and return those that this worker decides."""
        requests = self._take_requests()
        with session.single() as connection:
            self._newer = [*map(Queues.of, updates.newer_workers(connection, self._config.backend, self._name))]
        self._newer_checked_at = time.monotonic()
        if jobs := [job for job, _ in requests if self._is_authoritative(job)]:
            with session.single() as connection:  # all at once, or a later job could be the first in a new order
                ids = updates.running(connection, jobs)
            self._update(session, ids)
        for _, is_done in requests:
            is_done.set()
        return jobs

    def _scan(self, session: Session) -> list[LiveJob]:
        outdated: list[LiveJob] = []
        after: str | None = None if self._config.queues in self._newer else ""
        while after is not None:
            with session.single() as connection:
                jobs, after = updates.rate_limited(connection, after, BATCH_SIZE)
            changed = {job.id for job in self._changed(jobs)}
            outdated += [job for job in jobs if job.id in changed]
        return outdated

    def _update(self, session: Session, ids: Sequence[int]) -> int:
        """Update the outdated jobs among *ids*, and return how many. One that changes meanwhile is read once more."""
        count = 0
        for _ in range(2):
            with session.single() as connection:
                jobs = updates.read(connection, ids)
            if not (changed := self._changed(jobs)):
                break
            with session.single() as connection:
                updated = updates.update(connection, changed)
            count += len(updated)
            if not (ids := [job.id for job in changed if job.id not in updated]):
                break
        return count

    def _changed(self, jobs: Sequence[LiveJob]) -> list[LiveJob]:
        """Return the outdated ones of *jobs*, each with its new lane."""
        changed = []
        for job in filter(self._is_authoritative, jobs):
            with suppress(registry.UnknownTask):
                if (lane := lane_for(job, registry.find(job.task_path))) != job.lane:
                    changed.append(job._replace(lane=lane))
        return changed


def lane_for(job: LiveJob, task: Task) -> Lane | None:
    """Return the lane that *job* should have according to *task*. If its key cannot be computed, that is its own."""
    try:
        return current_lane(task, job.lane, lambda: serialization.decode_call(job.args, job.kwargs))
    except Exception:  # the task will meet the same arguments, and report them
        return job.lane
