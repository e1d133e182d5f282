"""Calls that users try without reading the reference."""

from datetime import date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from asgiref.sync import async_to_sync
from django.utils import timezone

from django_pgqueue import Retry, Snooze, schedule, schedules, task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.core.annotations import expects_date
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import option_tasks as tasks
from tests.support.app.models import Mark
from tests.support.helpers import make_due

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def calls(monkeypatch):
    monkeypatch.setattr(tasks, "calls", [])
    return tasks.calls


def delay_after_attempt(result):
    make_due(int(result.id))
    before = timezone.now()
    run_jobs()
    return pytest.approx((Job.objects.get(pk=result.id).available_at - before).total_seconds(), abs=40)


def test_a_result_cancels_its_job():
    first, second = tasks.step.enqueue(), tasks.step.enqueue()

    assert first.cancel(by="ada") is True
    assert async_to_sync(second.acancel)() is True

    assert (first.status, second.is_finished, first.cancel()) == ("FAILED", True, False)
    assert Job.objects.get(pk=first.id).history_entries[-1].by == "ada"
    Job.objects.all().delete()
    assert first.cancel() is False


def test_a_fan_in_tells_how_far_it_has_come():
    parts = [*tasks.step.enqueue_many([[False], [False], [True]]), tasks.step.using(run_after="1d").enqueue()]
    result = tasks.collect.using(depends_on=parts).enqueue()
    assert str(result.dependency_counts()) == "0 of 4 done"

    run_jobs()

    assert str(async_to_sync(result.adependency_counts)()) == "2 of 4 done, 1 failed"
    assert parts[-1].dependency_counts() == (0, 0, 0)


def test_depends_on_takes_jobs():
    tasks.step.enqueue_many([[], []])
    steps = Job.objects.for_task(tasks.step)

    for given in (steps, steps.first()):
        tasks.collect.using(depends_on=given).enqueue()

    assert sorted(result.return_value for result in run_jobs()[2:]) == [["ok"], ["ok", "ok"]]
    with pytest.raises(InvalidTask, match="takes Job objects"):
        tasks.collect.using(depends_on=Mark(pk=1))
    with pytest.raises(ValueError, match="not the id of a job"):
        tasks.collect.using(depends_on=Job()).enqueue()
    elsewhere = steps.first()
    elsewhere._state.db = "other"
    with pytest.raises(ValueError, match="another database"):
        tasks.collect.using(depends_on=elsewhere).enqueue()


def test_for_task_takes_the_name_of_a_function():
    tasks.step.enqueue()
    result = tasks.stepped.enqueue()

    assert Job.objects.for_task("stepped").get().pk == int(result.id)
    with pytest.raises(ValueError, match="No task is called 'steped'"):
        Job.objects.for_task("steped")


def test_the_last_delay_of_a_backoff_list_repeats():
    result = tasks.stepped.enqueue()

    assert [delay_after_attempt(result) for _ in range(4)] == [100, 300, 900, 900]
    assert {tasks.stepped}  # it stays hashable


@pytest.mark.parametrize("backoff", [[], [1, -1], [[1]], [None], [print]])
def test_an_invalid_backoff_list_is_refused(backoff):
    with pytest.raises(InvalidTask, match="backoff must be"):
        task(backoff=backoff)(tasks.step.func)


@pytest.mark.parametrize("decision", [Retry, Snooze])
@pytest.mark.parametrize("zone", [None, ZoneInfo("Asia/Tokyo")])
def test_a_task_can_ask_for_a_point_in_time(decision, zone, calls):
    calls.append(decision(datetime.now(zone) + timedelta(hours=2)))

    assert delay_after_attempt(tasks.stepped.enqueue()) == 7200


def test_the_context_knows_the_last_attempt(calls):
    def fail(context):
        seen.append((context.max_attempts, context.is_last_attempt))
        raise Retry(0)

    seen = []
    calls.append(fail)
    tasks.call_back.using(max_attempts=2).enqueue()
    run_jobs()
    tasks.call_back.using(backend="immediate").enqueue()

    assert seen == [(2, False), (2, True), (1, True)]


def tick(at: datetime, day: "date | None" = None, text: str = "", either: datetime | str = "", plain=None):
    pass


def test_a_tick_that_is_annotated_as_a_datetime_is_warned_about(monkeypatch):
    monkeypatch.setattr(schedules, "declared", {})

    with pytest.warns(RuntimeWarning, match="'at' receives a string"):
        schedule("0 * * * *", tick_argument="at")(task(tick))

    assert [name for name in ("day", "text", "either", "plain", "other") if expects_date(tick, name)] == ["day"]
