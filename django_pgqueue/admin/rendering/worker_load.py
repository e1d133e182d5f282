"""
How many of a worker's slots are busy.

This is separate from `worker_state`, because a running process of 0.11.0 has its own version of that module when it
imports the overview.
"""

from collections import Counter

from django.db import OperationalError
from django.db.models import Count

from django_pgqueue.core.queues import worker_name_from_owner
from django_pgqueue.core.states import Status
from django_pgqueue.db.base import is_lock_conflict
from django_pgqueue.models import Job, Worker
from django_pgqueue.problems.detection import read_transaction


def count_running(database: str) -> Counter[str] | None:
    """Return the number of running jobs by worker name, or ``None`` if the job table is locked."""
    jobs = Job.objects.using(database).filter(status=Status.RUNNING).order_by()
    counts: Counter[str] = Counter()
    try:
        with read_transaction(database):
            for owner, count in jobs.values_list("claimed_by").annotate(count=Count("*")):
                counts[worker_name_from_owner(owner or "")] += count
    except OperationalError as error:
        if not is_lock_conflict(error):
            raise
        return None
    return counts


def busy_slots(worker: Worker, job_count: int | None) -> int | str:
    """Return "?" if *job_count* is unknown. Workers prefetch jobs, so more may be claimed than there are slots."""
    return "?" if job_count is None else min(job_count, worker.concurrency)
