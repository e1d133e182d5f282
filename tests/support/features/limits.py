"""Concurrency groups and helpers for the tests of ordering, concurrency limits and rate limits."""

from datetime import timedelta

from django.db import connection, transaction

from django_pgqueue.core.keys import Group
from django_pgqueue.core.outcomes import ErrorRecord, Succeeded
from django_pgqueue.db.limits import admission
from django_pgqueue.models import Job, LaneCall
from tests.support.database.rows import ago
from tests.support.helpers import claim_one, run_sql

ORDER = Group("order:customer:7")
ONE = Group("limit:one", limit=1)
TWO = Group("limit:account:7", limit=2)
RATE = Group("limit:webhooks", limit=100, rate=3, seconds=60.0)
DAILY = Group("limit:daily", limit=100, rate=1, seconds=86_400.0)
ERROR = ErrorRecord.plain(ValueError, "no")


def distinct(count):
    return [Group(f"order:{number}") for number in range(count)]


def admit(using=connection):
    """Run the due admission checks as a worker does, and return the sorted ids of the admitted jobs."""
    with transaction.atomic() if using is connection else using.transaction():
        return sorted(job.id for job in admission.admit(using, expects_groups=True).jobs)


def finish_job(claim, outcome=Succeeded, *details):
    """Record the *outcome* of a claimed job, which must not have been lost."""
    result = Job.objects.settle([outcome(claim, *details)])
    assert not result.lost


def run_next():
    """Run the next job of any group, and return its id."""
    job = claim_one()
    finish_job(job.claim)
    return job.id


def make_checks_due():
    """Make all future admission checks due now."""
    LaneCall.objects.update(due_at=run_sql("SELECT clock_timestamp()")[0][0])


def add_start(group, seconds_ago=0, **columns):
    """Record a start that counts toward the rate of *group* for an hour, and return its id."""
    started_at = ago(seconds_ago)
    values = {"is_start": True, "started_at": started_at, "due_at": started_at + timedelta(hours=1)}
    return LaneCall.objects.create(lane=group.name, **values | columns).pk
