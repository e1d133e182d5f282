"""
Renew the leases of the jobs that this worker's children hold, three times per lease.

A renewal also reveals which claims a child has lost, because the lease expired or the job was cancelled. The child is
notified and interrupts those tasks.

A renewal skips locked rows. Most locks are brief, as when a task saves its metadata, so those claims are tried again
soon instead of waiting for the next renewal.
"""

import random
from collections import Counter
from collections.abc import Callable, Sequence

from django_pgqueue.core import clock
from django_pgqueue.core.backoff import DoublingDelay
from django_pgqueue.core.outcomes import Claim
from django_pgqueue.db import leases
from django_pgqueue.db.base import Connection
from django_pgqueue.db.batches import write_isolating_errors
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.quarantine import Quarantine

from .session import MaintenanceSession

FIRST_RETRY_SECONDS = 0.1  # for the claims that a renewal skipped; doubles each time


class Heartbeat:
    """*children* returns the live child processes. `quarantine` holds the jobs that the database refuses to renew."""

    def __init__(
        self, config: WorkerConfig, session: MaintenanceSession, children: Callable[[], list[ChildProcess]]
    ) -> None:
        self.quarantine = Quarantine("renewed")
        self.renewed_at = clock.now()
        self._config = config
        self._session = session
        self._children = children
        self._children_claim_until = self.renewed_at + config.lease
        # Each child whose claims were skipped, those claims, and the time at which its other leases expire.
        self._skipped: list[tuple[ChildProcess, set[Claim], float]] = []
        self._retry_pause = DoublingDelay(FIRST_RETRY_SECONDS, config.renewal_retry)

    def renew(self) -> float:
        """Renew all leases. Return the seconds until the next renewal."""
        began = clock.now()
        self._publish_claim_deadline()  # before anything can fail: a child may have just started
        self._skipped = []
        self._retry_pause.reset()
        for child in self._children():
            self._renew_leases_of(child, [held.claim for held in child.held()], clock.now() + self._config.lease)
        self.renewed_at = clock.now()
        if not self._session.is_unavailable:  # with no claims, nothing was sent, so an outage may still be going on
            self._children_claim_until = began + self._config.lease
            self._publish_claim_deadline()
        return self._config.renewal_interval * random.uniform(0.8, 1.0)

    @property
    def retry_in(self) -> float:
        """The seconds until `retry_skipped` is due, or ``inf`` if no claim was skipped."""
        return self._retry_pause.seconds * random.uniform(0.8, 1.2) if self._skipped else float("inf")

    def retry_skipped(self) -> float:
        """Renew the claims whose rows were locked, if the children still hold them. Return `retry_in`."""
        skipped, self._skipped = self._skipped, []
        self._retry_pause.next()
        for child, claims, until in skipped:
            if remaining := [held.claim for held in child.held() if held.claim in claims]:
                self._renew_leases_of(child, remaining, until)
            else:
                child.set_vitals(leased_until=until)
        return self.retry_in

    def check(self) -> None:
        """Detect lost claims without writing anything. Every worker does this when running jobs are cancelled."""
        for child in self._children():
            if claims := [held.claim for held in child.held()]:
                with self._session.transaction() as connection:
                    self._notify_lost(connection, child, claims)

    def _publish_claim_deadline(self) -> None:
        for child in self._children():
            child.set_vitals(claims_until=self._children_claim_until)

    def _renew_leases_of(self, child: ChildProcess, claims: list[Claim], until: float) -> None:
        """Renew *claims*. If none is skipped, tell *child* that its leases last *until* that monotonic time."""
        # A child that is suspended by a signal or a debugger makes no progress. Let its leases expire.
        if not claims or child.is_stopped():
            return
        renewed = self._renew_claims(claims, child.owner)
        # A child that lost a claim may claim the same id again. After a failover, either version can be lost.
        counts = Counter(claim.job_id for claim in claims)
        still_held: set[int] = set()
        if suspect := [claim for claim in claims if claim.job_id not in renewed or counts[claim.job_id] > 1]:
            with self._session.transaction() as connection:
                still_held = self._notify_lost(connection, child, suspect) - renewed
        # A claim whose row is locked wasn't renewed, so the child can't rely on *until*. A row that the database
        # refuses to write, however, says nothing about the other leases.
        if locked := {claim for claim in suspect if claim.job_id in still_held and claim.job_id not in self.quarantine}:
            self._skipped.append((child, locked, until))
        else:
            child.set_vitals(leased_until=until)

    def _renew_claims(self, claims: Sequence[Claim], owner: str) -> set[int]:
        """Renew as many of *claims* as possible, and return the ids of the renewed jobs."""
        excluded_ids = {*self.quarantine.excluded_ids}
        renewed: set[int] = set()

        def renew(part: Sequence[Claim]) -> None:
            with self._session.transaction() as connection:
                done = leases.renew(connection, part, self._config.lease, owner)
            renewed.update(done)

        refused = write_isolating_errors([claim for claim in claims if claim.job_id not in excluded_ids], renew)
        self.quarantine.add((claim.job_id, error) for claim, error in refused)
        self.quarantine.written(renewed)
        return renewed

    def _notify_lost(self, connection: Connection, child: ChildProcess, claims: list[Claim]) -> set[int]:
        """Tell *child* which of *claims* it has lost. Return the job ids of those it still holds."""
        still_held = leases.held_by(connection, claims, child.owner)
        # Jobs finalized since the claims were read look lost too. The child ignores claims that it no longer holds.
        if lost := [claim for claim in claims if claim not in still_held]:
            cancelled = leases.cancelled(connection, lost)
            child.notify_lost([claim for claim in lost if claim.job_id not in cancelled])
            child.notify_lost([claim for claim in lost if claim.job_id in cancelled], by_cancellation=True)
        return {claim.job_id for claim in still_held}
