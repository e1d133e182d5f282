"""advance_time() makes things come due in the order in which a worker would see them."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from unittest import mock

import pytest
from django.db import connection
from django.test import TestCase

from django_pgqueue import Retry, schedule
from django_pgqueue.models import Job
from django_pgqueue.schedules import declared
from django_pgqueue.testing import aadvance_time, advance_time, assert_enqueued, run_jobs
from tests.support.app import tasks
from tests.support.features.schedules import make_schedule
from tests.support.helpers import backend, row

MINUTE, HOUR, DAY = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1)


@pytest.fixture(autouse=True)
def _database(db):
    pass


def values(results):
    return [result.return_value for result in results]


def retry_in(seconds):
    raise Retry(seconds)


@pytest.mark.parametrize("mode", ["atomic", pytest.param("autocommit", marks=pytest.mark.django_db(transaction=True))])
def test_delayed_jobs_run_when_due_and_in_that_order(mode):
    tasks.echo.using(run_after=3 * DAY, priority=9).enqueue("third")
    tasks.echo.using(run_after=2 * DAY, priority=5).enqueue("second")
    tasks.echo.using(run_after=2 * HOUR).enqueue("first")
    tasks.echo.enqueue("now")

    assert connection.in_atomic_block == (mode == "atomic")
    assert values(advance_time("1h")) == ["now"]
    assert values(advance_time(3 * DAY - HOUR)) == ["first", "second", "third"]


def test_delays_count_from_when_the_earlier_job_ran():
    tasks.ACTS["next"] = lambda: tasks.act.using(run_after=HOUR).enqueue("next").id
    tasks.act.enqueue("next")

    assert len(advance_time(5 * HOUR)) == 6


def test_retries_wait_for_their_backoff():
    tasks.ACTS["fail"] = lambda: 1 / 0
    tasks.ACTS["backoff"] = lambda error, task_result: 3_600
    tasks.act_with_backoff.using(max_attempts=3).enqueue("fail")

    assert [each.status for each in advance_time(1.5 * HOUR)] == ["READY", "READY"]
    assert [each.status for each in advance_time(DAY)] == ["FAILED"]


def test_a_job_that_is_due_before_it_expires_runs():
    tasks.echo.using(run_after=MINUTE, expires=10 * MINUTE).enqueue("in time")

    assert values(advance_time(HOUR)) == ["in time"]


@pytest.mark.parametrize("options", [{"run": False}, {"queue_names": ["email"]}], ids=str)
def test_a_job_that_no_worker_takes_expires(options):
    job_id = tasks.echo.using(run_after=MINUTE, expires=10 * MINUTE).enqueue("late").id

    assert advance_time(5 * MINUTE, **options) == []
    assert row(job_id, "status") == ("pending",)
    assert advance_time(HOUR, **options) == []
    assert row(job_id, "status", "cancel_reason") == ("cancelled", "expired")


def test_retries_end_when_the_job_expires():
    tasks.ACTS["fail"] = lambda: retry_in(3_600)
    job_id = tasks.act.using(expires=2.5 * HOUR).enqueue("fail").id

    assert len(advance_time(DAY)) == 3
    assert row(job_id, "cancel_reason") == ("expired",)


def test_rate_limits_apply():
    replace(tasks.call_webhook, rate_limit="3/h").enqueue_many([[number] for number in range(8)])

    steps = [values(advance_time(duration)) for duration in (0, HOUR / 2, HOUR / 2, DAY)]

    assert steps == [[0, 1, 2], [], [3, 4, 5], [6, 7]]


def test_jobs_behind_a_rate_limit_expire():
    replace(tasks.call_webhook, rate_limit="1/h").using(expires=1.5 * HOUR).enqueue_many([[1], [2], [3]])

    assert values(advance_time(DAY)) == [1, 2]


def test_a_debounced_job_waits_for_the_last_call_but_not_beyond_max_delay():
    debounced = tasks.update_search.using(delay=3 * HOUR, max_delay=7 * HOUR)
    ran = []
    for text in "abcd":
        debounced.enqueue(1, text)
        ran.append(values(advance_time(2 * HOUR)))

    assert ran == [[], [], [], ["d"]]


def test_a_call_that_was_deferred_behind_a_retry_keeps_its_delay_and_expiry():
    tasks.ACTS |= {"fail": lambda: retry_in(3_600), "later": lambda: "later"}
    debounced = tasks.act.using(job_key="key", if_exists="debounce", delay=2 * HOUR, max_delay=DAY, max_attempts=2)
    debounced.enqueue("fail")
    assert len(advance_time(2 * HOUR)) == 1
    debounced.using(expires=HOUR).enqueue("later")

    assert [each.status for each in advance_time(1.5 * HOUR)] == ["FAILED"]
    assert values(advance_time(HOUR / 2)) == ["later"]


def test_an_ordered_group_waits_for_a_retry():
    tasks.ACTS |= {"flaky": mock.Mock(side_effect=[Retry(3_600), "first"]), "next": lambda: "second"}
    tasks.act.using(order_key="one").enqueue_many([["flaky"], ["next"]])

    assert len(advance_time(MINUTE)) == 1
    assert values(advance_time(HOUR)) == ["first", "second"]


def test_a_held_job_stays_held_while_its_delay_passes():
    job = Job.objects.get(pk=tasks.echo.using(run_after=HOUR).enqueue("held").job_id)
    job.hold()

    assert advance_time(DAY) == []
    job.unhold()
    assert values(run_jobs()) == ["held"]


def test_limit_and_raise_errors_apply():
    tasks.snooze.enqueue(60)
    with pytest.raises(RuntimeError, match=r"advance_time\(\) ran 3 jobs"):
        advance_time(DAY, limit=3)
    Job.objects.cancel()

    tasks.refuse_order.using(run_after=HOUR).enqueue(1)
    with pytest.raises(ValueError, match="order 1 is refused"):
        advance_time(DAY, raise_errors=True)


@pytest.mark.parametrize("duration", [-1, "soon", None, datetime(2030, 1, 1, tzinfo=UTC)], ids=str)
def test_invalid_durations_are_refused(duration):
    with pytest.raises(ValueError, match="The duration must be"):
        advance_time(duration)


class InAsyncTest(TestCase):
    async def test_time_advances(self):
        await tasks.add_async.using(run_after=HOUR).aenqueue(1, 2)

        self.assertEqual(values(await aadvance_time(HOUR)), [3])


class TestSchedules:
    @pytest.fixture(autouse=True)
    def _frozen_without_other_schedules(self):
        """Start at noon on the Friday before clocks go forward in Berlin."""
        with mock.patch.dict(declared, clear=True), mock.patch("django_pgqueue.testing.schedules.datetime") as clock:
            clock.now.return_value = datetime(2024, 3, 29, 12, tzinfo=UTC)
            yield

    def test_schedules_are_off_by_default(self):
        schedule(every=MINUTE)(tasks.nothing)

        assert advance_time(HOUR) == []

    def test_each_tick_runs_with_its_time_across_calls(self):
        schedule("0 9 * * *", timezone="Europe/Berlin", tick_argument="value")(tasks.echo)

        assert advance_time(12 * HOUR) == []
        assert values(advance_time(8 * HOUR, schedules=True)) == ["2024-03-30T09:00:00+01:00"]
        assert advance_time(22 * HOUR, schedules=True) == []
        assert values(advance_time(25 * HOUR, schedules=True)) == [
            "2024-03-31T09:00:00+02:00",
            "2024-04-01T09:00:00+02:00",
        ]

    def test_ticks_and_delayed_jobs_are_interleaved(self):
        schedule(every=HOUR, args=["tick"])(tasks.echo)
        tasks.echo.using(run_after=1.5 * HOUR).enqueue("delayed")

        assert values(advance_time(2 * HOUR, schedules=True)) == ["tick", "delayed", "tick"]

    def test_only_listed_tasks_tick(self):
        schedule(every=HOUR, args=[Decimal("1.5"), 2])(tasks.add)
        schedule(every=HOUR)(tasks.nothing)

        assert values(advance_time(HOUR, schedules=[tasks.add])) == [Decimal("3.5")]

    def test_schedules_of_the_admin_tick_while_enabled(self):
        by_hand = make_schedule()

        assert len(advance_time(2 * MINUTE, schedules=True)) == 2
        by_hand.switch(on=False)
        assert advance_time(2 * MINUTE, schedules=[tasks.nothing]) == []

    @pytest.mark.parametrize(("overlap", "count"), [(False, 1), (True, 3)])
    def test_ticks_overlap_only_if_allowed(self, overlap, count):
        schedule(every=HOUR, overlap=overlap)(tasks.nothing)

        advance_time(3 * HOUR, schedules=True, run=False)

        assert_enqueued(tasks.nothing)
        assert Job.objects.count() == count

    def test_too_many_ticks_are_refused_before_any_runs(self):
        schedule(every=timedelta(seconds=1))(tasks.nothing)

        with pytest.raises(RuntimeError, match="due more than 1000 times"):
            advance_time(365 * DAY, schedules=True)

        assert not Job.objects.exists()

    def test_as_many_ticks_as_the_limit_are_allowed(self):
        schedule(every=HOUR)(tasks.nothing)

        assert len(advance_time(2 * HOUR, schedules=True, limit=2)) == 2

    def test_retired_schedules_and_those_of_other_backends_do_not_tick(self, settings):
        settings.TASKS = {"default": backend(), "second": backend()}
        schedule(every=HOUR, name="shared", args=["tick"])(tasks.echo)
        schedule(every=HOUR)(tasks.nothing.using(backend="second"))
        make_schedule(name="shared", backend="second")
        make_schedule(fingerprint="f", retired_at=datetime(2020, 1, 1, tzinfo=UTC))

        assert values(advance_time(HOUR, schedules=True)) == ["tick"]
        assert Job.objects.count() == 1

    def test_invalid_selections_are_refused(self):
        with pytest.raises(ValueError, match="echo has no schedule"):
            advance_time(HOUR, schedules=[tasks.echo])
        for selection in (tasks.echo, ["echo"]):
            with pytest.raises(TypeError, match="a list of tasks"):
                advance_time(HOUR, schedules=selection)
