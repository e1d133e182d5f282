"""A bulk action leaves a job alone that has left the selection between being read and being locked."""

import pytest
from django.db import connection, transaction
from django.db.models.functions import Now

from django_pgqueue.db.controls import actions
from django_pgqueue.models import Job, querysets
from django_pgqueue.models.querysets import Changed
from tests.support.database.rows import locked, unlocked_ids
from tests.support.helpers import claim_one, row
from tests.support.jobs import enqueue_jobs, insert

pytestmark = pytest.mark.django_db

SHAPES = {
    "filter": lambda jobs: jobs,
    "slice": lambda jobs: jobs.order_by("-pk")[:5],
    "union": lambda jobs: jobs.union(jobs)[:5],
    "subquery": lambda jobs: Job.objects.filter(pk__in=jobs.values("pk")),
}


@pytest.fixture
def before_locking(monkeypatch):
    def arrange(function):
        monkeypatch.setattr(querysets, "_may_write", lambda using: bool(function()))

    return arrange


@pytest.mark.parametrize("shape", SHAPES)
def test_cancelling_pending_jobs_spares_one_that_has_just_started(before_locking, shape):
    started, waiting = enqueue_jobs(2)
    before_locking(claim_one)

    assert SHAPES[shape](Job.objects.filter(status="pending")).cancel() == Changed(1, 0, 1)
    assert (row(started, "status"), row(waiting, "status")) == (("running",), ("cancelled",))


@pytest.mark.parametrize("shape", SHAPES)
def test_a_selection_of_any_status_still_includes_it(before_locking, shape):
    enqueue_jobs(2)
    before_locking(claim_one)

    assert SHAPES[shape](Job.objects.filter(queue_name="default")).cancel() == Changed(2, 0, 0, running=1)


@pytest.mark.parametrize(
    ("method", "options", "selected", "now"),
    [
        ("cancel", {}, "held", "pending"),
        ("move", {"priority": 5}, "pending", "held"),
        ("requeue", {}, "failed", "cancelled"),
        ("requeue", {"limit": 5}, "failed", "cancelled"),
        ("edit_and_requeue", {"args": [3, 4]}, "failed", "cancelled"),
    ],
)
def test_other_actions_respect_the_selected_status(before_locking, method, options, selected, now):
    moved, _ = enqueue_jobs(2)
    Job.objects.update(status=selected, finished_at=Now() if selected == "failed" else None)
    before_locking(lambda: Job.objects.filter(pk=moved).update(status=now))

    assert getattr(Job.objects.filter(status=selected), method)(**options) == Changed(1, 0, 1)
    assert row(moved, "status", "history") == (now, None)


@pytest.mark.django_db(transaction=True)
def test_jobs_are_locked_before_the_selection_is_checked_again():
    busy, free, done = insert(), insert(), insert("done")
    unlocked = []

    def recheck(ids):
        unlocked.extend(unlocked_ids())
        return ids

    action = actions.while_selected(actions.CANCEL, dict.fromkeys([busy, free, done], "held"), recheck)
    with locked(busy), transaction.atomic():
        assert list(action.change(connection, [busy, free, done])) == [free]

    assert unlocked == [done]


def test_pruning_spares_a_job_that_has_left_the_selected_status(monkeypatch):
    moved, _ = enqueue_jobs(2)
    Job.objects.cancel()
    batches = querysets.Selection.batches

    def read_then_change(jobs, **conditions):
        for batch in batches(jobs, **conditions):
            Job.objects.filter(pk=moved).update(status="failed")
            yield batch

    monkeypatch.setattr(querysets.Selection, "batches", read_then_change)

    assert Job.objects.prune(0, statuses=["cancelled"]) == 1
    assert Job.objects.get().pk == moved
