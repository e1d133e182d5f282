"""
The jobs that a child has in hand: it has claimed them, and their end is not written yet.

Each is published in the claim table before a slot may start it. The supervisor renews the leases of exactly those
claims, and when the child dies it reads there which tasks had started.
"""

import time
from collections.abc import Iterator, KeysView, Mapping, Sequence
from queue import SimpleQueue

from django_pgqueue.core.outcomes import Claim, ClaimedJob
from django_pgqueue.db.claim import EarlierAttempt
from django_pgqueue.exceptions import Interruption
from django_pgqueue.worker.ipc.claim_table import ClaimTable
from django_pgqueue.worker.slots.job import InFlightJob, log_lost
from django_pgqueue.worker.slots.slots import Slots

STALE_SECONDS = 0.2  # after this, jobs that found no slot go back


class InFlightJobs:
    """For the control loop, which gives the jobs to its *slots*."""

    def __init__(self, slots: Slots, claim_table: ClaimTable) -> None:
        self._slots = slots
        self._claim_table = claim_table
        self._jobs: dict[Claim, InFlightJob] = {}
        self._progressed_at: float | None = None  # when a slot last finished a job, or got some; None: none waits since
        self._lost_claims: SimpleQueue[tuple[Claim, type[Interruption]]] = SimpleQueue()

    def __len__(self) -> int:
        return len(self._jobs)

    def __iter__(self) -> Iterator[InFlightJob]:
        return iter(self._jobs.values())

    @property
    def claims(self) -> KeysView[Claim]:
        return self._jobs.keys()

    def unfinished(self) -> list[InFlightJob]:
        """Return the jobs that run or wait for a slot. From any thread."""
        return [job for job in list(self._jobs.values()) if job.attempted is None]

    # ---- from the claim to its end

    def start(
        self, claimed: Sequence[ClaimedJob], earlier: Mapping[int, Sequence[EarlierAttempt]], lease_expires_at: float
    ) -> None:
        """
        Publish the jobs that were *claimed*, and give them to the slots.

        *earlier* has their attempts before this one, by id. *lease_ends* is monotonic.
        """
        jobs = [
            InFlightJob(job, job.claim, earlier.get(job.id, ()), self._claim_table.add(job.claim), lease_expires_at)
            for job in claimed
        ]
        self._jobs.update((job.claim, job) for job in jobs)
        self._slots.submit(jobs)
        self._progressed_at = time.monotonic()

    def collect_finished(self) -> list[InFlightJob]:
        """Return the jobs whose attempt has ended since the last call. They stay in hand until they are removed."""
        finished: list[InFlightJob] = []
        while self._slots.finished:
            finished.append(self._slots.finished.popleft())
        if finished:
            self._progressed_at = time.monotonic()
        return finished

    def remove(self, claim: Claim) -> InFlightJob | None:
        """Let go of a job whose end is written, or whose claim is lost. Return it, if it was in hand."""
        job = self._jobs.pop(claim, None)
        if job is not None:
            self._claim_table.remove(job.table_index)
        return job

    # ---- jobs that no slot has begun

    @property
    def stale_at(self) -> float:
        """
        When the jobs that wait for a slot should go back, by the monotonic clock; ``inf`` if none waits.

        A slot of another child may be free.
        """
        if self._progressed_at is None or len(self._jobs) <= self._slots.count:
            return float("inf")
        return self._progressed_at + STALE_SECONDS

    def withdraw_unstarted(self) -> list[InFlightJob]:
        """Take back the jobs that no slot has begun, and return those that have to be released."""
        self._progressed_at = None
        unstarted = self._slots.withdraw_waiting()
        for job in unstarted:
            if job.is_lost and job.row.lane is None:  # with a lane, the release frees its place
                self.remove(job.claim)
        return [job for job in unstarted if job.claim in self._jobs]

    # ---- claims that are lost

    def add_lost(self, claims: Sequence[Claim], reason: type[Interruption]) -> None:
        """Note that *claims* have ended before their tasks, for *reason*. From any thread."""
        for claim in claims:
            self._lost_claims.put((claim, reason))

    def mark_lost(self) -> bool:
        """Give the tasks of lost claims a deadline. Return whether there are any for the interrupter to end."""
        if self._lost_claims.empty():
            return False
        # The supervisor names claims without their tokens. Of two with one id and version, the older one is lost.
        oldest = {tuple(claim): job for claim, job in reversed(self._jobs.items())}
        has_marked = False
        while not self._lost_claims.empty():
            claim, reason = self._lost_claims.get()
            job = oldest.get(tuple(claim))
            if job is None or job.attempted is not None or job.is_finalizing:
                continue
            has_marked = True
            if not job.is_lost:
                job.lost_reason = reason
                job.deadline = min(job.deadline, time.monotonic() + job.seconds_to_notice)
                # Only this thread gives places to claims, so the place is still that of this one.
                self._claim_table.set_deadline(job.table_index, job.deadline)
                log_lost(claim, reason)
        return has_marked
