"""
Which claims take express jobs first; see `db.claim`.

Such jobs get up to half of a child's starts. So a key with a long line keeps moving through a backlog, and the backlog
keeps moving however many such keys there are.
"""

from collections.abc import Sequence

from django_pgqueue.core.outcomes import ClaimedJob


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
