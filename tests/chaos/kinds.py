"""The kinds of job, their expected outcomes and their frequencies."""

import os
from typing import NamedTuple

LEASE_SECONDS = float(os.environ.get("CHAOS_LEASE", "3"))


def child_of(token: str) -> str:
    """Return the token of the job that the job with *token* enqueues."""
    return f"{token}/child"


class Kind(NamedTuple):
    """*task* names a function in `tasks`. *share* is the approximate percentage of jobs of this kind."""

    task: str
    share: float
    final_status: str = "done"  # The expected status at the end of the run.
    is_once: bool = False  # Its effect must happen exactly once.
    has_child: bool = False  # Its effect includes enqueueing one "quick" job.
    is_requeued: bool = False  # A fault requeues its dead letters, so no job depends on one.
    is_from_sql: bool = False  # It is enqueued with pgqueue_enqueue().

    @property
    def has_handler(self) -> bool:
        return self.final_status == "failed"

    @property
    def has_effect(self) -> bool:
        return self.final_status == "done"


KINDS = {
    kind.task: kind
    for kind in (
        Kind("quick", 32),
        Kind("query", 14),  # Also queries through Django's connection.
        Kind("in_the_loop", 6),  # Async, without a thread.
        Kind("query_in_the_loop", 3),  # Keeps the thread of its first query.
        Kind("query_in_shared_threads", 3),  # Also has an order key, and fails on the first attempt.
        Kind("overdue_in_a_shared_thread", 0.5),
        Kind("flaky", 8),  # Fails a few times first.
        Kind("hopeless", 4, final_status="failed"),
        Kind("hopeless_and_requeued", 3, final_status="failed", is_requeued=True),
        Kind("hopeless_and_slow", 2, final_status="failed"),  # Often running when its worker is killed.
        Kind("always_overdue", 1, final_status="failed"),
        Kind("deadly", 0.2, final_status="failed"),  # Crashes its process.
        Kind("slow", 2),  # Runs longer than a lease.
        Kind("slow_in_the_loop", 1),
        Kind("overdue", 2),  # Times out on the first attempt.
        Kind("overdue_in_c", 0.3),  # Times out where it can't be interrupted.
        Kind("overdue_in_the_loop", 1.5),
        Kind("atomic", 12, is_once=True),
        Kind("atomic_flaky", 4, is_once=True),  # Fails after its effect on the first attempt.
        Kind("atomic_cancelled", 2, final_status="cancelled", is_once=True),  # Its effect is rolled back.
        Kind("atomic_slow", 3, is_once=True),
        Kind("atomic_parent", 4, is_once=True, has_child=True),
        Kind("in_order", 4),
        Kind("atomic_in_order", 2, is_once=True),
        Kind("limited", 3),  # Fails on the first attempt.
        Kind("limited_elsewhere", 3),  # Shares that limit from another queue.
        Kind("at_a_rate", 3),
        # These four are checked in `limits`.
        Kind("limited_from_sql", 4, is_from_sql=True),
        Kind("at_a_rate_from_sql", 3, is_from_sql=True),
        Kind("hopeless_with_limited_handler", 4, final_status="failed", is_requeued=True),
        Kind("hopeless_with_handler_at_a_rate", 3, final_status="failed"),
        Kind("dependent", 8),  # Depends on some recent jobs of any kind.
        # Used only by --each.
        Kind("steady", 0),
        Kind("overdue_in_sql", 0),
    )
}
