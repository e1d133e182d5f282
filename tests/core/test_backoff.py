"""The retry delay: the default, constant rules and callable rules."""

from datetime import datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from zoneinfo import ZoneInfo

import pytest
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_pgqueue import Snooze, task
from django_pgqueue.core.backoff import (
    JITTER,
    LONGEST_DELAY_SECONDS,
    MAX_DELAY_SECONDS,
    default_delay,
    delay_after_error,
    is_backoff,
    seconds,
)
from django_pgqueue.exceptions import Retry
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import option_tasks as tasks
from tests.support.helpers import make_due, name_of


@pytest.mark.parametrize(("attempt", "shortest"), [(1, 15), (2, 60), (3, 240), (4, 960), (5, 3600), (6, 3600)])
def test_default_delay_grows_from_15_seconds_to_an_hour(attempt, shortest):
    delays = [default_delay(attempt) for _ in range(200)]

    assert min(delays) >= shortest
    assert max(delays) <= shortest * (1 + JITTER)


def test_default_delay_stays_in_range_for_any_attempt():
    attempts = [*range(-2, 71), 1_000, 2**31, 2**63, 10**400]

    delays = [default_delay(attempt) for attempt in attempts for _ in range(140)]

    assert all(15 <= delay <= LONGEST_DELAY_SECONDS * (1 + JITTER) for delay in delays)


def test_default_delay_has_jitter():
    delays = {round(default_delay(6)) for _ in range(100)}

    assert len(delays) >= 50


@pytest.mark.parametrize(
    ("delay", "expected"),
    [
        (0, 0.0),
        (1.5, 1.5),
        (timedelta(minutes=2), 120.0),
        (-1, 0.0),
        (-0.0, 0.0),
        (float("-inf"), 0.0),
        (timedelta.min, 0.0),
        (float("inf"), MAX_DELAY_SECONDS),
        (1e300, MAX_DELAY_SECONDS),
        (10**400, MAX_DELAY_SECONDS),
        (-(10**400), 0.0),
        (timedelta.max, MAX_DELAY_SECONDS),
        (Decimal("2.5"), 2.5),
        (Decimal("-1"), 0.0),
        (Decimal("1e400"), MAX_DELAY_SECONDS),
        (Fraction(5, 2), 2.5),
        (Fraction(10**400), MAX_DELAY_SECONDS),
    ],
    ids=name_of,
)
def test_delay_is_clamped_between_zero_and_a_year(delay, expected):
    assert seconds(delay) == expected
    assert isinstance(seconds(delay), float)


@pytest.mark.parametrize("delay", ["soon", None, True, b"1", [1], object(), 1j], ids=name_of)
def test_non_duration_is_rejected_as_a_delay(delay):
    with pytest.raises(ValueError, match="A delay must be seconds, a timedelta or a duration"):
        seconds(delay)


@pytest.mark.parametrize("delay", [float("nan"), Decimal("nan"), Decimal("snan")], ids=name_of)
def test_nan_is_rejected_as_a_delay(delay):
    with pytest.raises(ValueError, match=r"(?i)not .*nan"):
        seconds(delay)


@pytest.mark.parametrize("rule", [0, 3, 2.5, timedelta(0), timedelta(hours=1), Decimal(3), default_delay])
def test_a_backoff_rule_is_seconds_a_timedelta_or_a_callable(rule):
    assert is_backoff(rule)


async def _asynchronous_rule(error, task_result):
    return 1


@pytest.mark.parametrize(
    "rule", ["soon", -1, -0.5, timedelta(seconds=-1), float("nan"), True, None, [], 1j, _asynchronous_rule], ids=name_of
)
def test_other_values_are_invalid_backoff_rules(rule):
    assert not is_backoff(rule)


def test_without_a_rule_the_default_applies():
    delay = delay_after_error(None, 2, ValueError(), None)

    assert 60 <= delay <= 72


def test_constant_rule_applies_to_every_attempt():
    assert [delay_after_error(7, attempt, ValueError(), None) for attempt in (1, 9)] == [7.0, 7.0]
    assert delay_after_error(timedelta(minutes=1), 1, ValueError(), None) == 60.0


def test_decimal_is_accepted_as_a_delay():
    delay = Decimal("2.5")

    assert delay_after_error(delay, 1, ValueError(), None) == 2.5
    assert delay_after_error(lambda error, task_result: delay, 1, ValueError(), None) == 2.5
    assert delay_after_error(None, 1, Retry(delay=delay), None) == 2.5


def test_a_callable_rule_gets_the_error_and_the_task_result():
    seen = []
    error = ValueError("no")

    delay = delay_after_error(lambda *given: seen.append(given) or timedelta(seconds=9), 1, error, "the result")

    assert delay == 9.0
    assert seen == [(error, "the result")]


def test_callable_rule_returning_none_stops_retries():
    assert delay_after_error(lambda error, task_result: None, 1, ValueError(), None) is None


def test_callable_rule_exception_propagates():
    def broken(error, task_result):
        raise LookupError("no such error")

    with pytest.raises(LookupError):
        delay_after_error(broken, 1, ValueError(), None)


@pytest.fixture
def calls(monkeypatch):
    monkeypatch.setattr(tasks, "calls", [])
    return tasks.calls


def delay_after_attempt(result):
    make_due(result.job_id)
    before = timezone.now()
    run_jobs()
    return pytest.approx((Job.objects.get(pk=result.job_id).available_at - before).total_seconds(), abs=40)


@pytest.mark.django_db
def test_the_last_delay_of_a_backoff_list_repeats(calls):
    result = tasks.stepped.enqueue()

    assert [delay_after_attempt(result) for _ in range(4)] == [100, 300, 900, 900]
    assert {tasks.stepped}  # it stays hashable


@pytest.mark.parametrize("backoff", [[], [1, -1], [[1]], [None], [print]])
def test_an_invalid_backoff_list_is_refused(backoff):
    with pytest.raises(InvalidTask, match="backoff must be"):
        task(backoff=backoff)(tasks.step.func)


@pytest.mark.django_db
@pytest.mark.parametrize("decision", [Retry, Snooze])
@pytest.mark.parametrize("zone", [None, ZoneInfo("Asia/Tokyo")])
def test_a_task_can_ask_for_a_point_in_time(decision, zone, calls):
    calls.append(decision(datetime.now(zone) + timedelta(hours=2)))

    assert delay_after_attempt(tasks.stepped.enqueue()) == 7200
