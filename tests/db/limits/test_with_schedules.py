"""A schedule's jobs have the keys of their task, whether a worker, an operator or a command enqueues them."""

from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.tasks.exceptions import InvalidTask

from django_pgqueue import task
from django_pgqueue.models import Job, Schedule
from tests.support.app.tasks import import_orders, send_one_receipt, update_search
from tests.support.features.limits import admit, run_next
from tests.support.features.schedules import SchedulingWorker, definition, jobs, make_tick, progress
from tests.support.helpers import row

pytestmark = pytest.mark.django_db(transaction=True)


def test_a_scheduled_job_waits_for_its_ordered_group():
    running = import_orders.enqueue(7, "by hand")
    admit()
    with SchedulingWorker("a", {"import": definition(import_orders, args=[7, "nightly"])}) as worker:
        worker.work()
        make_tick("import")
        worker.work()

        scheduled = progress("import").last_job_id
        assert row(scheduled, "lane", "status") == ("order:customer:7", "blocked")
        by_hand = Schedule.objects.get(name="import").run_now()
        assert not by_hand.is_new  # the job of the last tick hasn't finished

    assert [run_next(), run_next()] == [running.job_id, scheduled]


def test_a_tick_is_skipped_while_another_job_has_the_job_key():
    """The same job key doesn't conflict across tasks."""
    definitions = {
        "receipt": definition(send_one_receipt, args=[1], overlap=True),
        "other": definition(task(job_key="receipt:1")(nothing_at_all)),
    }
    found = send_one_receipt.enqueue(1)
    with SchedulingWorker("a", definitions) as worker:
        worker.work()
        for name in definitions:
            make_tick(name)
        worker.work()

    assert (progress("receipt").last_job_id, progress("receipt").skipped_for) == (None, "overlap")
    assert progress("other").last_job_id == jobs().last().pk
    assert Schedule.objects.get(name="receipt").run_now()[::2] == (found.job_id, False)
    assert jobs().count() == 2


def test_a_schedule_without_keys_keeps_the_definition_of_earlier_releases():
    """Otherwise workers of two releases would see two different definitions."""
    assert "keys" not in definition()
    assert "keys" not in definition(send_one_receipt, args=[None])


def test_a_schedule_made_in_the_admin_has_the_keys_of_its_task(admin):
    form = {"task_path": import_orders.module_path, "args": '[7, "a"]', "every_seconds": 60, "time_zone": "UTC"}

    admin.post("/admin/django_pgqueue/schedule/add/", {**form, "missed": "latest"})

    assert Schedule.objects.get().keys == {"lane": "order:customer:7"}


def test_a_key_cannot_depend_on_the_tick_time():
    with pytest.raises(InvalidTask, match="a key must be the same for each run, so it cannot be made from 'order_id'"):
        definition(send_one_receipt, tick_argument="order_id", every=timedelta(days=1))


def test_the_command_reports_a_live_job_with_the_same_key(capsys):
    call_command("pgqueue", "enqueue", send_one_receipt.module_path, "--args", "[1]")
    call_command("pgqueue", "enqueue", send_one_receipt.module_path, "--args", "[1]")

    job_id = Job.objects.get().pk
    assert capsys.readouterr().out.splitlines() == [
        f"Job {job_id}.",
        f"Job {job_id} has the same key and has not finished yet. No new job was enqueued.",
    ]


def test_the_command_validates_like_enqueue():
    with pytest.raises(CommandError, match="update_search"):
        call_command("pgqueue", "enqueue", update_search.module_path, "--args", "[1]")


def nothing_at_all():
    """A task needs a function."""
