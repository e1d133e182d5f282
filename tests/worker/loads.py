"""
Run a load on the control loops of several children, with a real database and a simulated clock.

In each step, jobs arrive, the loops that are awake run one iteration, and the slots work for STEP_SECONDS. A slot that
finds no prefetched job therefore stays empty for the rest of the step, as it would during a transaction. Nothing polls.
"""

from collections import Counter, deque
from dataclasses import dataclass
from typing import NamedTuple

from django_pgqueue.core.keys import Group
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.worker.ipc.protocol import MORE_JOBS
from django_pgqueue.worker.supervisor.children import Children
from tests.support.helpers import fall_asleep
from tests.support.jobs import enqueue_in, enqueue_jobs
from tests.support.workers.stand_ins import FakeChild

STEP_SECONDS = 0.015
OVERHEAD_SECONDS = 0.002  # for which a job occupies its slot, besides the duration of its task


class Arrival(NamedTuple):
    """Jobs that are enqueued together, *at* seconds from the start."""

    at: float
    durations: list[float]
    priority: int = 0
    group: Group | None = None


@dataclass
class SimulatedJob:
    id: int
    seconds: float
    priority: int
    group: Group | None
    since: float  # when it was last enqueued, claimed or released
    may_have_moved: bool = False  # It was released without a backlog.


class SimulatedChild(FakeChild):
    """A `LoopDriver` as its supervisor sees it, with slots that take simulated time."""

    def __init__(self, driver):
        super().__init__()
        self.driver = driver
        self.prefetched = {}  # by id
        self.running = []  # (when it ends, its claim, the job)
        self.finished_at = []
        self.released_count = 0
        self.wake_at = 0.0
        self.sent = []
        driver.loop.status.send = self.sent.append
        driver.claim_table.set_vitals(follower_since=1.0)  # Otherwise it would scan after each job.

    @property
    def has_free_slot(self):
        return len(self.running) + len(self.prefetched) < self.driver.slots.count

    def vitals(self):
        return self.driver.claim_table.vitals()

    def held_count(self):
        return len(self.driver.claims_in_flight)

    def _send_wakeup(self, message):
        self.driver.send(message)
        self.wake_at = 0.0


class Simulation:
    """Runs *arrivals* on *drivers*. The connection *listener* receives their notifications."""

    def __init__(self, drivers, arrivals, listener):
        self.children = [SimulatedChild(driver) for driver in drivers]
        self.unclaimed = {}  # by id
        self.started = []  # in the last step
        self.now = 0.0
        self.idle_seconds = 0.0  # of all slots
        self._clock = drivers[0].clock
        self._arrivals = deque(sorted(arrivals, key=lambda arrival: arrival.at))
        self._supervisor = Children(lambda: self.children, drivers[0].slots.count)
        self._listener = listener
        self._notifications = []
        listener.add_notify_handler(self._notifications.append)
        listener.execute(f"LISTEN {CHANNEL}")
        fall_asleep(listener)

    def steps(self, seconds):
        """Run for *seconds*. Yield in each step, when the loops have run."""
        until = self.now + seconds
        while self.now < until:
            self._enqueue_due()
            self._deliver_notifications()
            for child in self.children:
                if child.wake_at <= self.now:
                    self._run_loop(child)
            yield
            self.started = []
            for child in self.children:
                self._run_slots(child)
            self.now += STEP_SECONDS
            self._clock.now += STEP_SECONDS

    def has_runnable_job(self):
        held = Counter(job.group for child in self.children for job in child.prefetched.values())
        held.update(job.group for child in self.children for *_, job in child.running)
        return any(not job.group or held[job.group] < (job.group.limit or 1) for job in self.unclaimed.values())

    def _enqueue_due(self):
        while self._arrivals and self._arrivals[0].at <= self.now:
            _, durations, priority, group = self._arrivals.popleft()
            count = len(durations)
            ids = enqueue_in([group] * count, priority=priority) if group else enqueue_jobs(count, priority=priority)
            for job_id, seconds in zip(ids, durations, strict=True):
                self.unclaimed[job_id] = SimulatedJob(job_id, seconds, priority, group, self.now)

    def _deliver_notifications(self):
        self._listener.execute("SELECT 1")
        if self._notifications and any(child.vitals().idle_since for child in self.children):
            self._supervisor.wake_one()
        self._notifications.clear()

    def _run_loop(self, child):
        before = child.driver.claims_in_flight
        child.wake_at = self.now + child.driver.run_once()
        after = child.driver.claims_in_flight
        has_backlog = any(job.group is None for job in self.unclaimed.values())
        for claim in before - after:
            if job := child.prefetched.pop(claim.job_id, None):
                self.unclaimed[job.id] = job
                job.since = self.now
                job.may_have_moved |= not has_backlog
                child.released_count += 1
        for claim in after - before:
            job = child.prefetched[claim.job_id] = self.unclaimed.pop(claim.job_id)
            job.since = self.now
        if MORE_JOBS in child.sent:
            self._supervisor.wake_one(exclude=child, claim_at_once=False)
        child.sent.clear()

    def _run_slots(self, child):
        until = self.now + STEP_SECONDS
        for _ in range(child.driver.slots.count - len(child.running)):
            self._fill_slot(child, self.now)
        while child.running and (first := min(child.running, key=lambda each: each[0]))[0] <= until:
            child.running.remove(first)
            at, claim, job = first
            child.driver.end_task(claim, job.seconds)
            child.finished_at.append(at)
            child.wake_at = 0.0
            self._fill_slot(child, at)

    def _fill_slot(self, child, at):
        if not child.driver.slots.has_waiting:
            self.idle_seconds += self.now + STEP_SECONDS - at
            return
        claim = child.driver.begin_task(lambda reason: None)
        job = child.prefetched.pop(claim.job_id)
        child.running.append((at + job.seconds + OVERHEAD_SECONDS, claim, job))
        self.started.append(job)
