"""
How many of a worker's slots are busy.

This is separate from `worker_state`, because a running process of 0.11.0 has its own version of that module when it
imports the overview.
"""

from collections import Counter

from django.db.models import Count

from django_pgqueue.admin.locked_tables import unless_locked
from django_pgqueue.core.names import worker_name_from_owner
from django_pgqueue.core.states import Status
from django_pgqueue.models import Job, Worker


def count_running(database: str) -> Counter[str] | None:
    """Return the number of running jobs by worker name, or ``None`` if the job table is locked."""
    jobs = Job.objects.using(database).filter(status=Status.RUNNING).order_by()
    rows = unless_locked(database, lambda: list(jobs.values_list("claimed_by").annotate(count=Count("*"))))
    if rows is None:
        return None
    counts: Counter[str] = Counter()
    for owner, count in rows:
        counts[worker_name_from_owner(owner or "")] += count
    return counts


def busy_slots(worker: Worker, job_count: int | None) -> int | str:
    """Return "?" if *job_count* is unknown. Workers prefetch jobs, so more may be claimed than there are slots."""
    return "?" if job_count is None else min(job_count, worker.concurrency)
