"""Which declarations of schedules are stored, read and deleted."""

import pytest
from django.db import connection

from django_pgqueue.db.declarations import declare, named_after_tasks, read_declarations
from django_pgqueue.db.workers import mark_stopped
from django_pgqueue.models import Declaration, Schedule
from tests.support.app.tasks import nothing
from tests.support.database.rows import HOUR, ago, unchanged
from tests.support.features.monitoring import register_fake_worker

pytestmark = pytest.mark.django_db(transaction=True)


def declare_one(worker, name="nightly", *, is_complete=True, **options):
    declare(connection, worker, {name: {"fingerprint": "f"}}, is_complete=is_complete, **options)


def test_only_this_worker_and_the_live_ones_of_its_backend_keep_a_schedule():
    silent = {"seconds_since_seen": HOUR}
    for name, options in {"own": silent, "live": {}, "dead": silent, "foreign": {"backend": "other"}}.items():
        register_fake_worker(name, **options)
        declare_one(name, name)

    assert read_declarations(connection, "default", "own").all == {("own", "f"), ("live", "f")}


def test_only_the_old_declarations_of_vanished_workers_are_deleted():
    register_fake_worker("live")
    for name in ("own", "live", "gone", "recent"):
        declare_one(name)
    Declaration.objects.exclude(worker="recent").update(declared_at=ago(8 * 24 * HOUR))

    declare_one("own")

    assert sorted(Declaration.objects.values_list("worker", flat=True)) == ["live", "own", "recent"]


def test_a_declaration_is_replaced_only_on_request_and_by_a_different_one():
    declare_one("own")

    with unchanged(Declaration.objects.get().pk, model=Declaration):
        declare_one("own")
        declare_one("own", "of an older child", replace=False)
    declare_one("own", is_complete=False)

    assert not Declaration.objects.get().is_complete


@pytest.mark.parametrize("change", [{}, {"backend": "other"}, {"fingerprint": None}, {"name": "explicit"}])
def test_only_a_declared_schedule_with_the_default_name_can_be_renamed(change):
    Schedule.for_task(nothing, nothing.module_path, "@daily").save()
    Schedule.objects.update(**{"fingerprint": "f"} | change)

    assert named_after_tasks(connection, "default") == ([] if change else [nothing.module_path])


def test_a_run_that_has_ended_is_not_among_the_silent_workers():
    for name in ("silent", "ended"):
        register_fake_worker(name, seconds_since_seen=HOUR)
        declare_one(name, name)
    mark_stopped(connection, "ended")

    assert read_declarations(connection, "default", "own", includes_silent=True).all == {("silent", "f")}
