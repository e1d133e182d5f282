"""
When this worker sleeps, and which child is woken when a job is enqueued.

Enqueues notify only while a worker sleeps, and they know that by its locks (`IdleLocks`). A child *rests* while it has
a free slot and no job for it. As soon as a child rests, the worker takes the locks, and has a child look once more.
Jobs that were enqueued before are found by that look; later ones ring.

Of all workers that serve the same queues only the leader is woken, because one job must not wake them all. It hands
over to another worker when a ring is not answered: no child has a free slot, or none reacts. It also hands over when a
child has found more jobs than it can take, and when the worker stops. A single job does not make it leave.

Whatever goes wrong here costs no more than a poll interval, after which a child looks by itself.
"""

import time
from collections.abc import Callable

from django_pgqueue.db.connection import Session, WatchedConnection
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess

from .idle_locks import RETRY_SECONDS, IdleLocks

HAND_OVER_SECONDS = 0.02  # while no child rests; a job may end in this time, and its slot take the job that rang
NO_RESPONSE_SECONDS = 0.5  # while a child rests, which should have looked by then
FIRST_SCAN_SECONDS = 0.005  # between the first two looks during a wait for a lock

NEVER = float("inf")


class PendingNotifications:
    """Rings that no look for jobs has answered yet. All moments are monotonic."""

    def __init__(self) -> None:
        self.since: float | None = None
        self._latest = 0.0

    def add(self, timestamp: float) -> None:
        """A child must look after *moment*."""
        self._latest = timestamp
        if self.since is None:
            self.since = timestamp

    def acknowledge(self, timestamp: float) -> None:
        """A child has looked at *moment*, or later, and still has a free slot."""
        if self.since is not None and timestamp >= self.since:
            self.since = None if timestamp >= self._latest else timestamp

    def clear(self) -> None:
        self.since = None

    def age(self, now: float) -> float:
        """Return for how long the oldest ring has not been answered, zero if there is none."""
        return 0.0 if self.since is None else now - self.since


class Dispatcher:
    """
    For the listener's thread, except `more_jobs` and `retire`.

    *children* returns those that live. *wake* has a child claim jobs, *look* has one look whether there are any. Once
    it *is_retired* the worker does not sleep any more.
    """

    def __init__(
        self,
        config: WorkerConfig,
        children: Callable[[], list[ChildProcess]],
        wake: Callable[[], None],
        scan: Callable[[], None],
        waiter: Session,
    ) -> None:
        self.is_retired = config.burst or config.notify == "never"
        self.locks = IdleLocks(config.queues, waiter)
        self._children = children
        self._wake = wake
        self._scan = scan
        self._pending = PendingNotifications()
        self._has_more_jobs = False
        self._scanned_at = 0.0  # monotonic; the last look during a wait for a lock

    # ---- what happens

    def open(self, connection: WatchedConnection) -> None:
        """*connection* listens from now on."""
        self.locks.open(connection)

    def close(self) -> None:
        """A connection is lost, or the worker ends."""
        self.locks.close()
        self._pending.clear()

    def job_enqueued(self) -> None:
        """A job was enqueued in a queue that the worker serves."""
        if self.locks.leader_since:
            self._pending.add(time.monotonic())
        elif not self.is_retired:
            return
        if not any(child.vitals().listening_since for child in self._children() if child.takes_jobs):
            self._wake()

    def handed_over(self) -> None:
        """Another worker has let its locks go."""
        self.locks.retry_at = 0.0

    def more_jobs(self) -> None:
        """A child has found more jobs than it can take. From any thread."""
        self._has_more_jobs = True

    def retire(self) -> None:
        """The worker claims no more jobs. From any thread."""
        self.is_retired = True

    # ---- what is to be done

    def run_once(self) -> float:
        """Do what there is to do now. Return the seconds until the next turn, unless something happens before."""
        now = time.monotonic()
        if self.locks.poll_wait():
            self._scan_after_locking()
        if self._has_more_jobs:
            self._has_more_jobs = False
            if self.locks.leader_since:
                self._pending.add(now)
        self._publish_leadership()
        idle = [vitals for child in self._children() if child.takes_jobs and (vitals := child.vitals()).idle_since]
        self._pending.acknowledge(max((vitals.database_ok_at for vitals in idle), default=0.0))
        if self._pending.age(now) >= HAND_OVER_SECONDS and any(vitals.listening_since for vitals in idle):
            self._scan()  # it hears notifications itself, and may have answered this one before it came here
        if self.locks.leader_since and self._should_hand_over(now, is_idle=bool(idle)):
            self.locks.release_locks()
            self._pending.clear()
            self._publish_leadership()
            if idle:  # a child that does not react would only be rung again
                self.locks.retry_at = now + RETRY_SECONDS
        if idle and not self.is_retired:
            self._acquire_locks(now)
        return self._seconds_to_sleep(now, wants_locks=bool(idle) and not self.is_retired)

    def _should_hand_over(self, now: float, *, is_idle: bool) -> bool:
        return self.is_retired or self._pending.age(now) >= (NO_RESPONSE_SECONDS if is_idle else HAND_OVER_SECONDS)

    def _acquire_locks(self, now: float) -> None:
        """Take the locks that are missing. During a wait for one, have a child look now and then."""
        locks = self.locks
        if not locks.are_complete and not locks.waiting_since and now >= locks.retry_at and locks.acquire_missing():
            self._publish_leadership()
            self._scan_after_locking()
        if locks.waiting_since and now >= self._next_scan_at:
            self._scanned_at = time.monotonic()
            self._scan()

    def _scan_after_locking(self) -> None:
        """Have a child look for jobs that were enqueued before the lock was taken, and so did not ring."""
        self._pending.add(time.monotonic())
        self._scan()

    @property
    def _next_scan_at(self) -> float:
        """At once when a wait for a lock begins, and then each time after a pause twice as long."""
        waited = self._scanned_at - self.locks.waiting_since
        return self._scanned_at + max(waited, FIRST_SCAN_SECONDS) if waited >= 0 else 0.0

    def _publish_leadership(self) -> None:
        """Let the children know whether this worker leads. A child that is alone then hears notifications itself."""
        for child in self._children():
            since = self.locks.leader_since if child.takes_jobs else 0.0
            if child.vitals().leader_since != since:
                child.set_vitals(leader_since=since)

    def _seconds_to_sleep(self, now: float, *, wants_locks: bool) -> float:
        """Return the seconds until there is something to do that was not due at the beginning of this turn, *now*."""
        locks = self.locks
        wake_times = [NEVER]
        if locks.waiting_since:
            wake_times += [locks.wait_deadline, self._next_scan_at]
        elif wants_locks and not locks.are_complete:
            wake_times.append(locks.retry_at)
        if self._pending.since is not None:
            wake_times += [self._pending.since + HAND_OVER_SECONDS, self._pending.since + NO_RESPONSE_SECONDS]
        return max(min(timestamp for timestamp in wake_times if timestamp > now) - time.monotonic(), 0.0)
