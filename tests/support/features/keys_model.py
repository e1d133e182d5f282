"""
A plain-Python model of what the documentation promises about jobs with keys, expiry and dependencies.

The model has no admission step: a job waits, and the model says whether it could start. A job that still
waits for its dependencies has the status ``dependent``. Times are in seconds.
"""

from dataclasses import dataclass, field, replace
from itertools import count
from typing import NamedTuple

PERIODS = {"m": 60, "h": 3_600}
LIVE = ("waiting", "dependent", "held", "running")
UNSUCCESSFUL = ("failed", "cancelled")
NEVER = float("inf")


@dataclass(eq=False)
class Job:
    name: str  # of its task
    version: int  # its argument
    queue: str
    priority: int
    available: float
    created: float
    place: int
    id: int | None = None
    status: str = "waiting"
    attempts: int = 0
    lease: float = 0.0
    claims: int = 0  # since it was enqueued or requeued, without releases of the first
    is_forced: bool = False  # started anyway
    is_head: bool = False  # its ordered group waits for its retry
    is_postponed: bool = False  # that retry waits for the rate
    was_head: bool = False  # its ordered group has waited for it after a release
    stops_order: bool = False
    is_first: bool = False  # it had stopped its ordered group
    start: Start | None = None  # of its last claim
    claimed: float = 0.0
    failed_claim: float | None = None  # when the last claim began that ended in a retry
    has_snoozed: bool = False
    has_left_order: bool = False  # it was unheld before its time, and rejoins its order when it is due
    expires: float = NEVER
    cancel_reason: str | None = None
    depends_on: list[Job] = field(default_factory=list, repr=False)  # a deleted job keeps its last status
    policy: str | None = None  # its on_dependency_failure
    awaits: bool = False  # its dependencies haven't released it yet
    paused_until: float | None = None  # the time that a pause of its task has given it
    has_open_effect: bool = False  # it can't expire until an operator answers


class Start(NamedTuple):
    lane: str
    at: float
    period: float
    job_id: int


class Kept(NamedTuple):
    """The capacity reserved for a job that was cancelled while running."""

    lane: str
    until: float
    start: Start | None


class NewLimits(NamedTuple):
    """An operator's override. Its rate is *starts* in a *period*."""

    max_running: int | None = None
    starts: int | None = None
    period: float = 0
    until: float = NEVER


@dataclass
class Model:
    tasks: dict  # by name, as they are deployed
    now: float
    jobs: list[Job] = field(default_factory=list)
    starts: list[Start] = field(default_factory=list)
    kept: dict = field(default_factory=dict)  # by claim
    deferred: dict[str, Job] = field(default_factory=dict)  # by the name of the task
    overridden: set[str] = field(default_factory=set)  # groups in which a job was started anyway
    new_limits: dict[str, NewLimits] = field(default_factory=dict)  # by group
    places: count = field(default_factory=count)

    def having(self, *statuses):
        return [job for job in self.jobs if job.status in statuses]

    def key(self, job, option):
        key = getattr(self.tasks[job.name], option)
        return key.source(job.version) if hasattr(key, "source") else key

    def lane(self, job):
        task = self.tasks[job.name]
        if task.order_key:
            return f"order:{self.key(job, 'order_key')}"
        return f"{job.name}:{self.key(job, 'limit_key')}" if task.max_running or task.rate_limit else None

    def job_key(self, job):
        return self.key(job, "job_key") and (job.name, self.key(job, "job_key"))

    def is_ordered(self, job):
        return bool(self.tasks[job.name].order_key)

    def rate(self, job):
        starts, _, period = (self.tasks[job.name].rate_limit or "").partition("/")
        return (int(starts), PERIODS[period]) if starts else (float("inf"), 0)

    def limits(self, job):
        """Return how many jobs of the group of *job* may run, and how many may start in its period."""
        limit = 1 if self.is_ordered(job) else self.tasks[job.name].max_running or float("inf")
        starts, period = self.rate(job)
        new = self.new_limits.get(self.lane(job))
        if new is None or new.until <= self.now:
            return limit, starts
        if new.starts and period:
            starts = max(new.starts * period // new.period, 1)
        return limit if new.max_running is None else new.max_running, starts

    def siblings(self, job, *statuses):
        return [other for other in self.having(*statuses) if self.lane(job) and self.lane(other) == self.lane(job)]

    # ---- which jobs could start

    def window_ends(self, job):
        """Return when the starts that count for the rate of *job* expire, latest first."""
        _, period = self.rate(job)
        ends = [start.at + min(start.period, period) for start in self.starts if start.lane == self.lane(job)]
        return sorted((end for end in ends if end > self.now), reverse=True)

    def capacity(self, job, *, is_strict, since_lease=float("-inf")):
        """
        Return how many jobs like *job* could start.

        A job that was started anyway uses capacity, but doesn't take it from a job that was already admitted. It
        therefore counts only if *is_strict*. The strict answer is how many must be able to start; the other is how many
        may.
        """
        taken = [job for job in self.siblings(job, "running") if job.lease >= since_lease]
        taken += [other for other in self.siblings(job, "waiting") if other.is_head]
        forced = [other for other in self.siblings(job, "waiting") if other.is_forced and not other.is_head]
        kept = [each for each in self.kept.values() if each.lane == self.lane(job) and each.until > self.now]
        stopping = [other for other in self.siblings(job, "failed", "held") if other.stops_order]
        limit, starts = self.limits(job)
        if not is_strict and self.lane(job) in self.overridden:
            return limit
        unstarted = len(forced) if is_strict else 0
        by_rate = starts - len(self.window_ends(job))
        return max(min(limit - len(taken) - len(kept) - len(stopping), by_rate) - unstarted, 0)

    def line(self, job):
        """Return the waiting jobs that compete with *job*, in the order they would start."""
        jobs = [other for other in self.siblings(job, "waiting") if not other.is_forced and not other.is_head]
        if not self.is_ordered(job):
            jobs = [other for other in jobs if other.queue == job.queue and other.available <= self.now]
            return sorted(jobs, key=lambda other: -other.priority)
        jobs = [other for other in jobs if other.available <= self.now or self.tasks[other.name].delay]
        return sorted(jobs, key=lambda other: (not other.is_first, -other.priority, other.place))

    def could_start(self, job, *, is_strict, **options):
        """Whether *job* is among those that could start now, if only its queue were served."""
        if job.status != "waiting" or job.available > self.now:
            return False
        if self.lane(job) is None or job.is_forced or job.is_head:
            return True
        line, capacity = self.line(job), self.capacity(job, is_strict=is_strict, **options)
        if not self.is_ordered(job):
            ahead = line.index(job) if is_strict else sum(other.priority > job.priority for other in line)
            return ahead < capacity
        # A job that was once the head of its group may or may not be overtaken.
        if is_strict:
            return capacity > 0 and line[0] is job and not any(other.claims or other.was_head for other in line[1:])
        return capacity > 0 and (line[0] is job or job.claims > 0 or job.was_head)

    def wait(self, seconds):
        self.now += seconds
        for job in self.having("waiting"):
            # A job that was released can be overtaken once it is due.
            job.is_head &= job.claims > 0 or (job.available > self.now and not self.tasks[job.name].delay)
            job.is_postponed &= job.is_head
            job.was_head |= job.is_head

    def forget_overrides(self):
        """Once a group is idle, it no longer matters that one of its jobs was started anyway."""
        busy = [job for job in self.jobs if job.status == "running" or job.is_forced or job.is_head]
        busy += [job for job in self.having("waiting") if self.window_ends(job)]
        kept = [each.lane for each in self.kept.values() if each.until > self.now]
        self.overridden &= {*map(self.lane, busy), *kept, *(self.lane(job) for job in self.jobs if job.stops_order)}

    # ---- events

    def call(self, name, version, queue, priority, delay=0, expires=None, depends_on=(), policy=None):
        """Return a job that hasn't been enqueued yet."""
        due = self.now + (self.tasks[name].delay or delay)
        job = Job(name, version, queue, priority, due, self.now, next(self.places), expires=due + (expires or NEVER))
        if depends_on:
            job.status, job.depends_on, job.policy, job.awaits = "dependent", list(depends_on), policy, True
        return job

    def enqueue(self, call):
        """Return the job that has the call or holds its key, and whether it is new."""
        if (holder := self.holder(call)) and self.expires_now(holder) and not self.replaces(call):
            holder.attempts -= holder.status == "running"
            self.leave(holder, "cancelled", reason="expired")
        if (holder := self.holder(call)) is None:
            self.jobs.append(call)
            return call, True
        if self.replaces(call):
            earlier = self.deferred.pop(call.name, None)
            if holder.claims:
                self.deferred[call.name] = replace(call, created=(earlier or call).created)
            else:
                self._replace(holder, call)
        return holder, False

    def holder(self, job):
        key = self.job_key(job)
        return next((other for other in self.having(*LIVE) if key and self.job_key(other) == key), None)

    def replaces(self, job):
        return self.tasks[job.name].if_exists in ("replace", "debounce")

    def _replace(self, job, call):
        job.version, job.queue, job.priority, job.place = call.version, call.queue, call.priority, call.place
        job.available = min(call.available, job.created + (self.tasks[job.name].max_delay or float("inf")))
        job.expires = call.expires
        job.is_forced = job.is_first = job.is_head = job.was_head = job.is_postponed = False

    def start(self, job, lease):
        job.claimed, job.paused_until, job.has_left_order = self.now, None, False
        job.status, job.lease, job.is_head, job.is_postponed = "running", self.now + lease, False, False
        job.attempts += 1
        job.claims += 1
        _, period = self.rate(job)
        job.start = Start(self.lane(job), self.now, period, job.id) if period else None
        self.starts += filter(None, [job.start])

    def refund(self, start):
        if start in self.starts:
            self.starts.remove(start)

    def run_again(self, job, delay=0.0, *, is_released=False):
        job.status, job.available = "waiting", self.now + delay
        job.is_forced &= is_released
        job.is_head = self.is_ordered(job)
        self.postpone(job)

    def postpone(self, job):
        """Make the head of an ordered group due only when the rate allows."""
        ends, (rate, _) = self.window_ends(job), self.rate(job)
        if job.is_head and not job.is_forced and len(ends) >= rate and ends[rate - 1] > job.available:
            job.available, job.is_postponed = ends[rate - 1], True

    def leave(self, job, status, *, stops_order=False, reason=None):
        """Hold or finish *job*."""
        job.cancel_reason = reason
        waits = self.is_ordered(job) if status == "held" else self.tasks[job.name].on_failure == "wait"
        job.status, job.stops_order = status, stops_order and waits
        job.has_left_order &= status != "held"
        job.is_forced = job.is_first = job.is_head = job.was_head = job.is_postponed = False
        if status != "held" and self.holder(job) is None and (call := self.deferred.pop(job.name, None)):
            call.available = min(call.available, call.created + (self.tasks[job.name].max_delay or float("inf")))
            self.jobs.append(call)

    def is_overdue(self, job):
        return job.expires <= (job.claimed if job.status == "running" else self.now)

    def expires_now(self, job):
        return self.is_overdue(job) and not job.has_open_effect

    def expire(self):
        """Cancel the waiting jobs that are overdue, and return them."""
        jobs = [job for job in self.having("waiting", "dependent", "held") if self.expires_now(job)]
        for job in jobs:
            self.leave(job, "cancelled", reason="expired")
        return jobs

    def check_dependencies(self, locked=None):
        """Cancel and release dependent jobs, as a worker does. Return the released jobs."""
        jobs = [job for job in self.having("dependent") if job is not locked]
        for job in jobs:
            if job.policy == "cancel" and any(each.status in UNSUCCESSFUL for each in job.depends_on):
                self.leave(job, "cancelled", reason="dependency")
                return self.check_dependencies(locked)
        accepted = {"wait": ["done"], "cancel": ["done"], "run": ["done", *UNSUCCESSFUL]}
        released = [job for job in jobs if all(each.status in accepted[job.policy] for each in job.depends_on)]
        for job in released:
            job.status, job.awaits, job.available = "waiting", False, max(job.available, self.now)
        return released

    def prunable_by_workers(self):
        needed = [each for job in self.having(*LIVE, *UNSUCCESSFUL) for each in job.depends_on]
        ended = [job for job in self.jobs if job.status == "done" or job.cancel_reason in ("expired", "task")]
        return [job for job in ended if job not in needed]

    def prunable(self):
        """Return the finished jobs that nothing needs."""
        needed = [each for job in self.having(*LIVE, "failed") for each in job.depends_on]
        needed += [job for job in self.having("failed") if self.tasks[job.name].on_failure == "wait"]
        return [job for job in self.having("done", *UNSUCCESSFUL) if job not in needed]

    # ---- operators

    def due_after_requeue(self, job, keep_time, together_with=()):
        is_retry = job.attempts and (not job.has_snoozed or job.failed_claim == job.claimed)
        delays_order = job.has_snoozed and self.is_ordered(job) and not job.has_left_order
        loses_time = is_retry or job.paused_until == job.available
        loses_time = loses_time or (delays_order and self.is_followed(job, together_with))
        return max(job.available, self.now) if keep_time and job.status == "cancelled" and not loses_time else self.now

    def is_followed(self, job, requeued):
        """Whether a job waits behind *job* in its order, or will once the jobs *requeued* are."""
        waiting = self.having("waiting")
        others = [each for each in waiting if each.available <= self.now or each.is_head or self.tasks[each.name].delay]
        others += [each for each in requeued if not each.awaits and self.due_after_requeue(each, True) == self.now]
        return any(
            self.lane(each) == self.lane(job) and (-each.priority, each.place) > (-job.priority, job.place)
            for each in others
        )

    def reactivate(self, job, due=None):
        """Unhold *job*, or requeue it for the time *due*."""
        if job.status != "held":
            job.available = due or self.now
            job.attempts, job.claims, job.has_snoozed, job.expires, job.cancel_reason = 0, 0, False, NEVER, None
        job.has_left_order = not (job.stops_order or self.tasks[job.name].delay)
        job.status, job.is_first, job.stops_order = "dependent" if job.awaits else "waiting", job.stops_order, False

    def one_of_each_key(self, jobs):
        """Return the finished *jobs* that can become live together."""
        by_key = {}
        for job in sorted(jobs, key=lambda job: job.id):
            key = self.job_key(job) or job.id
            if self.holder(job) is None and (key not in by_key or self.replaces(job)):
                by_key[key] = job
        return sorted(by_key.values(), key=lambda job: job.id)

    def edit(self, job, version, keep_time):
        """Requeue *job* with another argument. Return whether its new key was free."""
        edited = replace(job, version=version)
        if self.holder(edited):
            return False
        job.stops_order &= self.lane(edited) == self.lane(job)
        due = self.due_after_requeue(job, keep_time)
        job.version = version
        self.reactivate(job, due)
        return True

    def copy(self, job):
        copy = self.call(job.name, job.version, job.queue, job.priority, depends_on=job.depends_on, policy=job.policy)
        copy.available = self.now
        self.jobs.append(copy)
        return copy

    def run_now(self, job):
        """Return whether *job* is now due earlier."""
        earlier = replace(job, available=self.now, is_postponed=False)
        self.postpone(earlier)
        if earlier.available >= job.available:
            return False
        job.available, job.is_postponed = earlier.available, earlier.is_postponed
        return True

    def may_reschedule(self, job):
        if job.awaits or self.lane(job) is None:
            return True
        if not self.is_ordered(job):
            return not job.is_forced
        has_joined = (
            job.is_head or job.is_first or job.is_forced or (job.status != "held" and job.available <= self.now)
        )
        return not (has_joined or job.stops_order or self.tasks[job.name].delay)

    def move(self, job, queue, priority):
        """Return whether *job* has changed."""
        new = (queue or job.queue, job.priority if priority is None else priority)
        has_position = self.is_ordered(job) or (job.is_forced and self.lane(job))
        if new == (job.queue, job.priority) or (new[1] != job.priority and has_position):
            return False
        (job.queue, job.priority), job.available = new, max(job.available, self.now)
        return True

    def deploy(self, name, task):
        has_changed = (task.max_running, task.rate_limit) != (self.tasks[name].max_running, self.tasks[name].rate_limit)
        self.tasks[name] = task
        for job in self.having(*LIVE):
            if job.name == name and has_changed:
                job.is_forced &= self.lane(job) is not None
                if job.is_postponed:
                    job.available, job.is_postponed = self.now, False
                self.postpone(job)
