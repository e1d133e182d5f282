"""assert_enqueued(), assert_not_enqueued() and capture_jobs()."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from unittest import mock
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.core.exceptions import SynchronousOnlyOperation
from django.db import DataError, transaction
from django.test import TestCase

from django_pgqueue.models import Job
from django_pgqueue.testing import (
    aassert_enqueued,
    aassert_not_enqueued,
    assert_enqueued,
    assert_not_enqueued,
    capture_jobs,
    run_jobs,
)
from tests.support.app import tasks
from tests.support.app.decorated_tasks import ship
from tests.support.app.models import Mark
from tests.support.helpers import backend, run_sql
from tests.support.jobs import enqueue

pytestmark = pytest.mark.django_db
TASKS = "tests.support.app.tasks"
ID = UUID(int=7)


def failure(assertion, *args, **kwargs):
    with pytest.raises(AssertionError) as caught:
        assertion(*args, **kwargs)
    return str(caught.value).splitlines()


def is_enqueued(task, /, *args, **kwargs):
    """Return whether assert_enqueued() passes, and check that assert_not_enqueued() says the opposite."""
    try:
        assert_not_enqueued(task, *args, **kwargs)
    except AssertionError:
        assert_enqueued(task, *args, **kwargs)
        return True
    failure(assert_enqueued, task, *args, **kwargs)
    return False


@pytest.mark.parametrize("call", [mock.call(1, 2), mock.call(1, b=2), mock.call(b=2, a=1)], ids=str)
def test_arguments_match_by_position_or_name(call):
    tasks.add.enqueue(*call.args, **call.kwargs)

    assert all([is_enqueued(tasks.add, 1, 2), is_enqueued(tasks.add, a=1, b=2), is_enqueued(tasks.add, 1, b=2)])
    assert not any([is_enqueued(tasks.add, 2, 1), is_enqueued(tasks.add, a=2), is_enqueued(tasks.add_async, 1, 2)])


def test_omitted_arguments_match_anything_and_defaults_count():
    tasks.confirm_order.enqueue(1)

    assert is_enqueued(tasks.confirm_order)
    assert is_enqueued(tasks.confirm_order, note="")
    assert not is_enqueued(tasks.confirm_order, note="gift")


def test_variable_arguments_and_the_context():
    tasks.take_anything.enqueue(1, 2, task="x", args=3)
    tasks.act_with_context.enqueue("name")

    assert is_enqueued(tasks.take_anything, 1, 2, task="x", args=3)
    assert is_enqueued(tasks.take_anything, task="x")
    assert not is_enqueued(tasks.take_anything, 1)
    assert not is_enqueued(tasks.take_anything, other=mock.ANY)
    assert is_enqueued(tasks.act_with_context, name="name")


def test_names_are_found_behind_a_decorator():
    tasks.confirm_order_durably.enqueue(1)

    assert is_enqueued(tasks.confirm_order_durably, number=1)


def test_a_decorator_that_names_the_context_may_take_arguments_of_its_own():
    ship.enqueue(1, shop="north")

    assert is_enqueued(ship, 1)
    assert is_enqueued(ship, 1, shop="north")
    assert not is_enqueued(ship, 1, shop="south")


def test_typed_values_match_with_their_types():
    at = datetime(2030, 1, 1, tzinfo=UTC)
    tasks.add.enqueue(ID, {"total": Decimal("1.50"), "days": (date(2030, 1, 2), at)})

    in_berlin = at.astimezone(ZoneInfo("Europe/Berlin"))
    assert is_enqueued(tasks.add, a=ID, b={"total": Decimal("1.5"), "days": (mock.ANY, in_berlin)})
    assert not is_enqueued(tasks.add, str(ID))


def test_jobs_of_enqueue_many_and_of_djangos_decorator_match():
    tasks.add.enqueue_many([[1, 2], {"a": 3, "b": 4}])
    tasks.plain_add.enqueue(5, 6)

    assert all([is_enqueued(tasks.add, b=2), is_enqueued(tasks.add, 3, 4), is_enqueued(tasks.plain_add, b=6)])


def test_the_newest_matching_job_is_returned():
    ids = tasks.add.enqueue_many([[1, 1], [1, 2], [2, 2]])

    assert assert_enqueued(tasks.add, 1).result_id == ids[1]


def test_finished_jobs_count_but_cancelled_and_rolled_back_ones_do_not():
    tasks.echo.enqueue("done")
    run_jobs()
    Job.objects.get(pk=tasks.echo.enqueue("cancelled").job_id).cancel()
    with transaction.atomic():
        tasks.echo.enqueue("rolled back")
        transaction.set_rollback(True)

    assert [is_enqueued(tasks.echo, value) for value in ("done", "cancelled", "rolled back")] == [True, False, False]


def test_routing_given_with_using_must_match():
    tasks.echo.using(queue_name="slow").enqueue(1)

    assert is_enqueued(tasks.echo)
    assert is_enqueued(tasks.echo.using(queue_name="slow"))
    assert not is_enqueued(tasks.echo.using(priority=5))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: assert_not_enqueued(tasks.add, c=1), "unexpected keyword argument 'c'"),
        (lambda: assert_not_enqueued(tasks.add, 1, 2, 3), "too many positional arguments"),
        (lambda: assert_not_enqueued(tasks.echo, [Mark(pk=1)]), "instance of Mark; pass its pk"),
        (lambda: assert_not_enqueued(tasks.echo.func), "must be a task"),
        (lambda: assert_not_enqueued("shop.tasks.echo"), "must be a task"),
        (lambda: assert_not_enqueued(tasks.echo.using(run_after=timedelta(1))), "matched by run_after"),
        (lambda: assert_not_enqueued(tasks.echo.using(backend="dummy")), "needs a PgQueueBackend"),
    ],
)
def test_an_assertion_that_could_never_fail_is_refused(call, message):
    with pytest.raises(TypeError, match=message):
        call()


def test_failures_list_the_jobs():
    assert failure(assert_enqueued, tasks.add) == [f"{TASKS}.add() was not enqueued. No job was."]
    other, near = tasks.send_receipt.enqueue(ID).job_id, tasks.add.enqueue(1, b=2).job_id
    near_line = f"  {TASKS}.add(1, b=2): job {near}, pending, queue 'default', priority 0"

    assert failure(assert_enqueued, tasks.add, a=3) == [
        f"{TASKS}.add(a=3) was not enqueued. These jobs were:",
        near_line,
        f"  {TASKS}.send_receipt({ID!r}): job {other}, pending, queue 'email', priority 20",
    ]
    assert failure(assert_not_enqueued, tasks.add, 1) == [f"{TASKS}.add(1) was enqueued:", near_line]


def test_failures_stay_short_and_survive_invalid_rows():
    enqueue(args='{"not": "a list"}')
    tasks.add.enqueue_many([["x" * 10_000, 1]] * 30)

    lines = failure(assert_enqueued, tasks.add, 1)

    assert "add(<invalid arguments>)" in lines[1]
    assert (len(lines), lines[-1]) == (22, "  and 11 more")
    assert max(map(len, lines)) < 400


def test_capture_has_only_the_jobs_created_in_its_block():
    tasks.send_one_receipt.enqueue(1)

    with capture_jobs() as jobs:
        tasks.send_one_receipt.enqueue(1)  # a duplicate
        with capture_jobs() as inner:
            ids = tasks.add.enqueue_many([[1, 2], [3, 4]])
        with capture_jobs() as nothing:
            pass
    tasks.echo.enqueue("later")

    assert [job.result_id for job in jobs] == [job.result_id for job in inner] == ids
    assert nothing == []
    assert jobs.assert_enqueued(tasks.add, b=4) == jobs[1]
    jobs.assert_not_enqueued(tasks.send_one_receipt)
    assert len(failure(jobs.assert_enqueued, tasks.echo)) == 3
    assert "add(3, 4)" in failure(jobs.assert_not_enqueued, tasks.add, 3)[1]
    assert "add(1, 2)" in repr(jobs)


def test_capture_is_not_readable_inside_its_block():
    with capture_jobs() as jobs, pytest.raises(RuntimeError, match="after its block"):
        jobs.assert_not_enqueued(tasks.add)


def test_capture_does_not_hide_a_database_error():
    with pytest.raises(DataError), transaction.atomic(), capture_jobs():
        run_sql("SELECT 1/0")


@pytest.mark.django_db(databases=["default", "other"])
def test_jobs_in_another_database(settings):
    settings.TASKS = {"default": backend("default"), "other": backend("default", DATABASE="other")}
    elsewhere = tasks.echo.using(backend="other")

    with capture_jobs() as jobs, capture_jobs(backend="other") as other_jobs:
        elsewhere.enqueue(1)

    assert assert_enqueued(elsewhere, 1) == other_jobs.assert_enqueued(elsewhere, 1)
    with pytest.raises(ValueError, match=r"capture_jobs\(backend='other'\)"):
        jobs.assert_not_enqueued(elsewhere)


class InAsyncTest(TestCase):
    async def test_assertions_and_capture(self):
        async with capture_jobs() as jobs:
            await tasks.add.aenqueue(1, 2)

        self.assertEqual(await aassert_enqueued(tasks.add, a=1), jobs.assert_enqueued(tasks.add, b=2))
        await aassert_not_enqueued(tasks.add, a=2)
        with self.assertRaisesMessage(AssertionError, "was enqueued"):
            await aassert_not_enqueued(tasks.add)
        with self.assertRaisesMessage(SynchronousOnlyOperation, "await aassert_enqueued()"):
            assert_enqueued(tasks.add)
