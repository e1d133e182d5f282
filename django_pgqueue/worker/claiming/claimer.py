"""
How a child's control loop finds jobs: when it claims, when it looks first, and what it makes of the answer.

Most claims know where to begin (`floors`), and are one statement. But a claim does not show whether there is more: a
band may be new, or a job have come late. A look (`looks`) shows that, and costs a statement, too. So the `Claimer`
looks when it is likely to have found all there was, and rests when a look has seen nothing.

Which claims take express jobs first; see `db.claim`.

Such jobs get up to half of a child's starts. So a key with a long line keeps moving through a backlog, and the backlog
keeps moving however many such keys there are.
"""

import random
import time
from collections.abc import Sequence
from enum import Enum, auto

import psycopg

from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.db import claim as claiming
from django_pgqueue.db.limits.admission import Admitted
from django_pgqueue.db.paused_queues import Pause
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.quarantine import Quarantine

from .circuit_breaker import Probes
from .owner_names import OwnerNames
from .scanner import Looks

# A child that rests goes on after this time without being asked. The supervisor may always ask another child.
LOOK_UNASKED_SECONDS = 10.0
# To find a job that the database refuses takes two statements. If it refuses all, a claim takes twice this number.
CAREFUL_JOBS = 100
LONGEST_REFUSED_PAUSE_SECONDS = 5.0  # between two claims of which every job was refused


class Mode(Enum):
    """What a `Claimer` does next. The docstring of that class describes the modes, and how each is left."""

    CALLED = auto()
    BUSY = auto()
    CHECKING = auto()
    RESTING = auto()
    CAREFUL = auto()


class Claimer:
    """
    Claims jobs for one control loop. Its mode says what it does when the moment *next_at* has come:

    CALLED    It claims. Somebody has said that there are jobs, or nothing is known yet.
    BUSY      It claims, because jobs keep coming. If it has not looked for a while, it looks first.
    CHECKING  It looks, and claims if it has seen a job. The last claim has perhaps taken the last one. While looks are
              too expensive, it only claims.
    RESTING   It claims. Until then it waits: there are no jobs, or none that are due.
    CAREFUL   It claims in such a way that a job which the database refuses to write does not keep the others.

    What a claim has got decides about the next mode:

    all that was wanted   CHECKING after CALLED and RESTING, BUSY after BUSY and CHECKING
    fewer jobs            CHECKING
    none                  RESTING if a look has not helped, CHECKING if it was too early for a look
    an error              CALLED, or CAREFUL if the database refuses to write a job

    Whatever it has got, BUSY follows if a look at old positions has found a job (`Looks.look_behind`). The claim of a
    probe (`Probes`) leaves the mode as it is.

    `wake` leads from RESTING to CALLED and from CHECKING to BUSY, `request_scan` from RESTING to CHECKING. CAREFUL
    ends with CALLED, after a claim of which no job was refused.

    *refusals* are the jobs that the database refuses to write.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self.next_at = 0.0  # monotonic, as all moments here
        self.idle_since = 0.0  # the moment before the last look that saw no job; zero after a claim got all it wanted
        self.lease_expires_at = 0.0  # of the jobs that were claimed last, unless they are renewed
        self.refusals = Quarantine("claimed")
        self.circuit_breaker = Probes(config)
        self._mode = Mode.CALLED
        self._config = config
        self._scanner = Looks(config.queues, config.processes, lambda: self.refusals.excluded_ids)
        self._cursors = self._scanner.floors
        self._throttle = self._scanner.pauses
        self.admission_checker = self._scanner.admission_checker
        self._express = ExpressShare()
        self._refused_pause = 0.0
        self._paused: frozenset[str] = frozenset()

    # ---- what others say

    def wake(self) -> None:
        """Claim at once: there are jobs, as far as the caller knows."""
        if self._mode is not Mode.CAREFUL:
            self._go_on(Mode.BUSY if self._mode in (Mode.BUSY, Mode.CHECKING) else Mode.CALLED)

    def request_scan(self) -> None:
        """Look at once whether there are jobs. Where a claim comes next, a look will follow anyway."""
        if self._mode in (Mode.RESTING, Mode.CHECKING):
            self._go_on(Mode.CHECKING)

    def set_pauses(self, pauses: Sequence[Pause]) -> bool:
        """Claim only probes from the queues that have *pauses*. Return whether one of them was not paused before."""
        self.circuit_breaker.learn(pauses)
        if self.circuit_breaker.to_probe:
            self.request_scan()
        paused = frozenset(pause.queue_name for pause in pauses)
        is_new = bool(paused - self._paused)
        if paused != self._paused:
            self._paused = paused
            self._scanner.set_pauses(paused)
            self.failed()  # other jobs may be the first now
        return is_new

    def expect_job(self, at: float) -> None:
        """Claim at the moment *at*, if nothing happens before: a job will be due that no look has seen."""
        if self._mode is not Mode.CAREFUL:
            self.next_at = min(self.next_at, at)

    def request_admission_check(self) -> None:
        """Look at lanes in the next round, and claim: perhaps a job with a lane has ended."""
        self.admission_checker.wake()
        self.wake()

    def admitted(self, jobs: Sequence[Admitted]) -> None:
        """Let the next claim find *jobs*, which a lane has just admitted."""
        for job in jobs:
            if self._config.queues.serves(job.queue_name) and job.queue_name not in self._paused:
                self._cursors.lower(job.queue_range)
                if job.is_express:
                    self._express.expect()

    def postpone(self, until: float) -> None:
        """Do nothing before the moment *until*."""
        self.next_at = max(self.next_at, until)

    def failed(self) -> None:
        """Forget what the last claim or look has shown: it was rolled back, or nobody knows."""
        if self._mode is not Mode.CAREFUL:
            self._go_on(Mode.CALLED)

    def refused(self) -> None:
        """Find the jobs for which the database has refused the last claim."""
        self._go_on(Mode.CAREFUL)

    # ---- what comes next

    @property
    def will_scan(self) -> bool:
        """Whether a look comes next. It need not hurry, since nobody has said that there are jobs."""
        return self._mode is Mode.CHECKING and self._throttle.may_look()

    @property
    def is_careful(self) -> bool:
        return self._mode is Mode.CAREFUL

    @property
    def is_drained(self) -> bool:
        """Whether there is no job that may run now. Those that others have locked count as jobs."""
        are_lanes_idle = (
            self.admission_checker.next_at > time.monotonic() + 0.1 and self.admission_checker.accept_at == float("inf")
        )
        return self._mode is Mode.RESTING and not self._cursors.any_due() and are_lanes_idle

    def claim(self, connection: psycopg.Connection, names: OwnerNames, wanted: int) -> list[claiming.ClaimedJob]:
        """Claim up to *wanted* jobs under the current one of *names*, unless a look shows that there are none."""
        began = time.monotonic()
        self.lease_expires_at = began + self._config.lease
        if self._mode is Mode.CAREFUL:
            return self._claim_carefully(connection, names, min(wanted, CAREFUL_JOBS))
        if probe := self.circuit_breaker.claim(connection, names, self.refusals.excluded_ids):
            return probe
        has_looked = self.will_scan or (self._mode is Mode.BUSY and self._throttle.must_look())
        jobs = self._look_and_claim(connection, names, wanted) if has_looked else self._claim(connection, names, wanted)
        if not jobs and not has_looked and self._throttle.may_look():
            has_looked = True
            jobs = self._look_and_claim(connection, names, wanted)
        is_filled = len(jobs) == wanted
        if is_filled:
            self.idle_since = 0.0

        has_found_behind = self._scanner.look_behind(connection)
        is_backlog = is_filled and self._mode in (Mode.BUSY, Mode.CHECKING)
        if has_found_behind or is_backlog:
            self._go_on(Mode.BUSY)
        elif is_filled:
            # Perhaps there were just as many.
            self._go_on(Mode.CHECKING, self._throttle.soon_at)
        elif jobs or not has_looked:
            # These jobs begin, and perhaps end, before it looks for more.
            self._go_on(Mode.CHECKING, self._throttle.later_at)
        else:
            self.idle_since = began
            self._go_on(Mode.RESTING, time.monotonic() + self._longest_rest())
        return jobs

    def _go_on(self, mode: Mode, at: float = 0.0) -> None:
        self._mode = mode
        self.next_at = at

    def _longest_rest(self) -> float:
        """Return the seconds until it goes on by itself."""
        unasked = self._config.poll
        if not self._config.burst and not self._cursors.any_due():
            unasked = max(unasked, LOOK_UNASKED_SECONDS)
        called_in = max(min(self.admission_checker.next_at, self.admission_checker.accept_at) - time.monotonic(), 0.0)
        return min(unasked * random.uniform(0.8, 1.2), self._cursors.next_due_in(), called_in)

    def _look_and_claim(
        self, connection: psycopg.Connection, names: OwnerNames, wanted: int
    ) -> list[claiming.ClaimedJob]:
        has_seen_any = self._scanner.scan(connection, everywhere=self._config.burst)
        if self._mode is Mode.BUSY:
            self._express.expect()  # another worker may have admitted one behind this backlog
        return self._claim(connection, names, wanted) if has_seen_any else []

    def _claim(self, connection: psycopg.Connection, names: OwnerNames, wanted: int) -> list[claiming.ClaimedJob]:
        began = time.monotonic()
        names.claiming()
        jobs = claiming.claim(
            connection,
            self._cursors.ranges(),
            names.current,
            wanted,
            self._config.lease,
            self.refusals.excluded_ids,
            express_first=self._express.is_next,
        )
        in_order = self._express.claimed(jobs, wanted)  # the others must not raise a floor
        self._scanner.claimed(in_order, wanted - len(jobs) + len(in_order), time.monotonic() - began)
        self.refusals.written(job.id for job in jobs)
        return jobs

    def _claim_carefully(
        self, connection: psycopg.Connection, names: OwnerNames, wanted: int
    ) -> list[claiming.ClaimedJob]:
        began = time.monotonic()
        names.claiming()
        jobs, refused = claiming.claim_isolating_errors(
            connection, self._cursors.ranges(), names.current, wanted, self._config.lease, self.refusals.excluded_ids
        )
        self.refusals.add(refused)
        self._scanner.claimed(jobs, len(jobs), time.monotonic() - began)
        if refused and not jobs:
            # A trigger that is broken refuses every job.
            self._refused_pause = min(self._refused_pause * 2 or 0.1, LONGEST_REFUSED_PAUSE_SECONDS)
            self._go_on(Mode.CAREFUL, time.monotonic() + self._refused_pause)
        else:
            self._refused_pause = 0.0
            self._go_on(Mode.CAREFUL if refused else Mode.CALLED)  # there may be more where these were
        return jobs


class ExpressShare:
    """For one control loop."""

    def __init__(self) -> None:
        self._are_expected = False
        self._owed = 0  # starts in the order of the queue

    @property
    def is_next(self) -> bool:
        """Whether the next claim takes express jobs first."""
        return self._are_expected and self._owed <= 0

    def expect(self) -> None:
        """Note that there may be express jobs."""
        self._are_expected = True

    def claimed(self, jobs: Sequence[ClaimedJob], wanted: int) -> Sequence[ClaimedJob]:
        """Learn from a claim of *wanted* jobs. Return those of its *jobs* that came in the order of the queue."""
        if not self.is_next:
            self._owed = max(self._owed - wanted, 0)
            return jobs
        in_order = [job for job in jobs if not job.is_express]
        self._owed = max(len(jobs) - 2 * len(in_order), 0)
        self._are_expected = len(in_order) < len(jobs)
        return in_order
