"""Every bulk action gives the same result in one batch as across the boundaries of batches and slices."""

from contextlib import nullcontext
from datetime import timedelta

import pytest
from django.db import transaction
from django.db.models.functions import Now
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.models import Job, JobQuerySet, querysets
from django_pgqueue.models.finding import table
from tests.support.admin.pages import history, messages_of, run_action
from tests.support.app.action_tasks import latest, step, unique, variadic
from tests.support.helpers import all_by_id

pytestmark = pytest.mark.django_db

METHODS = [name for name, method in vars(JobQuerySet).items() if getattr(method, "alters_data", False)]
OPTIONS = {
    "edit": [{"changes": {"note": "new"}}],
    "edit_and_requeue": [{"changes": {"note": "new"}}, {"args": ["same"], "keep_time": False}],
    "move": [{"priority": 5}, {"queue_name": "slow"}],
    "prune": [{"older_than": 0, "statuses": ["done", "failed"]}],
    "requeue": [{}, {"limit": 3}, {"spread": "60d"}, {"keep_time": False}],
    "reschedule": [{"when": "3d"}],
}


def all_jobs(name):
    return all_by_id() if "requeue" in name else Job.objects.all()


def in_python(admin, name, options):
    return getattr(all_jobs(name), name)(**options)


def on_a_slice(admin, name, options):
    return getattr(all_jobs(name).order_by("-pk")[:99], name)(**options)


def as_a_dry_run(admin, name, options):
    return getattr(all_jobs(name).dry_run(), name)(**options)


def in_the_admin(admin, name, options):
    response = run_action(admin, name, Job(pk=0), query="?queue=default", select_across="1", confirmed="yes", **options)
    return [each for each in messages_of(response) if "New time" not in each[1]], len(history())


def make_jobs_in_every_status():
    """Finished jobs with equal keys are far enough apart to be in different batches."""
    for number, status in enumerate(["done", "failed", "cancelled"] * 2 + ["held", "waiting"]):
        key = status if status in ("held", "waiting") else "finished"
        ids = [task.using(run_after="9d").enqueue(key, str(number)).id for task in (variadic, unique, latest, step)]
        if status != "waiting":
            Job.objects.filter(pk__in=ids).update(status=status, finished_at=None if status == "held" else Now())


def state():
    """Return the jobs without what differs between two runs: the IDs of copies, and exact times."""
    rows = Job.objects.order_by("pk").values_list(
        "available_at", "task_path", "args", "kwargs", "status", "priority", "queue_name", "job_key", "lane"
    )
    return [(round((due - timezone.now()) / timedelta(hours=1)), *others) for due, *others in rows]


@pytest.mark.system
@pytest.mark.versions
@pytest.mark.parametrize(
    ("run", "name", "options"),
    [
        pytest.param(run, name, options, id="-".join([run.__name__, name, *options]))
        for run in (in_python, on_a_slice, as_a_dry_run, in_the_admin)
        for name in (JobAdmin.actions if run is in_the_admin else METHODS)
        for options in OPTIONS.get(name, [{}])
    ],
)
def test_the_size_of_a_batch_makes_no_difference(admin, monkeypatch, run, name, options):
    make_jobs_in_every_status()
    before = state()
    with transaction.atomic():
        expected = run(admin, name, options), state()
        transaction.set_rollback(True)
    monkeypatch.setattr(querysets, "BATCH_ROWS", 3)
    monkeypatch.setattr(table, "SLICE_ROWS", 7)

    assert (run(admin, name, options), state()) == expected
    assert expected[0] and (state() == before) == (run is as_a_dry_run)


@pytest.mark.parametrize("run", [in_python, on_a_slice, in_the_admin])
@pytest.mark.parametrize("expiring", [0, 19])
def test_a_refusal_in_one_batch_leaves_the_others_unchanged(admin, monkeypatch, run, expiring):
    for number in range(20):
        variadic.using(expires="1d" if number == expiring else "9d").enqueue(number)
    before = state()
    monkeypatch.setattr(querysets, "BATCH_ROWS", 3)
    monkeypatch.setattr(table, "SLICE_ROWS", 7)

    with nullcontext() if run is in_the_admin else pytest.raises(ValueError, match="expires at"):
        run(admin, "reschedule", {"when": "3d"})
    assert state() == before

    run(admin, "reschedule", {"when": "3h"})
    assert {hours for hours, *_ in state()} == {3}
