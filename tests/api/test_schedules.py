"""When schedules tick, to the second, and what the decorator refuses."""

import random
from datetime import datetime, timedelta
from itertools import pairwise

import pytest
from cronsim import CronSim

from django_pgqueue import schedule, schedules, task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.schedules import Timing, declared, first_tick_of_successor
from tests.support.app.tasks import add, confirm_order, django_task, nothing, send_receipt

BERLIN = "Europe/Berlin"


@pytest.fixture(autouse=True)
def _declared_as_before():
    before = dict(declared)
    yield
    declared.clear()
    declared.update(before)


def cron(expression, time_zone="UTC"):
    return Timing(expression, None, time_zone)


def utc(text):
    return datetime.fromisoformat(f"{text}+00:00")


def ticks(timing, since, count):
    return [f"{tick:%m-%dT%H:%M}" for tick in timing.upcoming(utc(since), count)]


# ---- daylight saving: each moment by hand, from the rules of the place


@pytest.mark.parametrize(
    ("expression", "place", "since", "expected"),
    [
        # Clocks go from 02:00 to 03:00: what is meant for between runs at 03:00, once.
        ("30 2 * * *", BERLIN, "2026-03-27T12:00", ["03-28T01:30", "03-29T01:00", "03-30T00:30"]),
        # From 03:00 back to 02:00: the first 02:30 counts, and no other.
        ("30 2 * * *", BERLIN, "2026-10-23T12:00", ["10-24T00:30", "10-25T00:30", "10-26T01:30"]),
        ("0 9 * * *", BERLIN, "2026-03-28T00:00", ["03-28T08:00", "03-29T07:00", "03-30T07:00"]),
        ("0 9 * * *", BERLIN, "2026-10-24T00:00", ["10-24T07:00", "10-25T08:00", "10-26T08:00"]),
        ("30 2 * * *", "America/New_York", "2026-03-06T12:00", ["03-07T07:30", "03-08T07:00", "03-09T06:30"]),
        ("30 1 * * *", "America/New_York", "2026-10-30T12:00", ["10-31T05:30", "11-01T05:30", "11-02T06:30"]),
        ("4 16 * * *", "America/New_York", "2026-03-07T00:00", ["03-07T21:04", "03-08T20:04"]),
        ("4 16 * * *", "America/New_York", "2026-11-01T00:00", ["11-01T21:04"]),
        # Half an hour: from 02:00 to 02:30, and from 02:00 back to 01:30.
        ("15 2 * * *", "Australia/Lord_Howe", "2026-10-02T00:00", ["10-02T15:45", "10-03T15:30", "10-04T15:15"]),
        ("45 1 * * *", "Australia/Lord_Howe", "2026-04-03T00:00", ["04-03T14:45", "04-04T14:45", "04-05T15:15"]),
        # At midnight: there is no 00:00 on 6 September, and 23:30 comes twice on 4 April.
        ("0 0 * * *", "America/Santiago", "2026-09-04T12:00", ["09-05T04:00", "09-06T04:00", "09-07T03:00"]),
        ("30 23 * * *", "America/Santiago", "2026-04-03T12:00", ["04-04T02:30", "04-05T02:30", "04-06T03:30"]),
    ],
)
@pytest.mark.parametrize("zone_of_django", ["UTC", "Asia/Tokyo"])
def test_a_time_of_day_comes_once_a_day(settings, zone_of_django, expression, place, since, expected):
    settings.TIME_ZONE = zone_of_django

    assert ticks(cron(expression, place), since, len(expected)) == expected


@pytest.mark.parametrize(
    ("begin", "end", "count"),
    [("2026-03-28T23:00", "2026-03-29T22:00", 46), ("2026-10-24T22:00", "2026-10-25T23:00", 50)],
)
def test_every_half_hour_is_every_real_half_hour(begin, end, count):
    every_half_hour = cron("*/30 * * * *", BERLIN)

    found = [tick for tick in every_half_hour.upcoming(utc(begin) - timedelta(seconds=1), 60) if tick < utc(end)]

    assert len(found) == count
    assert {later - tick for tick, later in pairwise(found)} == {timedelta(minutes=30)}


def test_in_the_repeated_hour_no_tick_is_in_the_past():
    """From the second 02:40 the next 02:45 is tomorrow's; five minutes before the first one ended it had its turn."""
    second_run_of_the_hour = utc("2026-10-25T01:40")

    assert cron("45 2 * * *", BERLIN).next(second_run_of_the_hour) == utc("2026-10-26T01:45")


def test_ticks_only_go_forward():
    dice = random.Random(7)
    zones = ["UTC", BERLIN, "America/New_York", "Australia/Lord_Howe", "America/Santiago"]
    fields = [
        ["*", "*/7", "0", "30", "5,35", "10-20"],
        ["*", "*/5", "0", "2", "1-3", "23"],
        ["*", "*/9", "1", "13", "L", "28-31"],
        ["*", "1-6", "3,10", "2"],
        ["*", "mon", "5-7", "*/2", "0", "7"],
    ]
    for _ in range(500):
        timing = cron(" ".join(dice.choice(field) for field in fields), dice.choice(zones))
        for _ in range(20):
            moment = utc("2026-01-01T00:00") + timedelta(seconds=dice.randrange(366 * 24 * 3600))

            tick = timing.next(moment)

            assert tick > moment, timing
            assert timing.next(tick - timedelta(microseconds=1)) == tick, timing


# ---- expressions


IMPOSSIBLE = ["0 0 30 2 *", "0 12 31 4 *", "0 0 31 2,4,6,9,11 *"]
UNREADABLE = ["61 * * * *", "*/0 * * * *", "10-5 * * * *", "* * * *", "0 * * * * *", "", "@soon"]


@pytest.mark.parametrize("expression", IMPOSSIBLE + UNREADABLE)
def test_what_cannot_be_is_refused_where_it_is_defined(expression):
    with pytest.raises(InvalidTask, match=r"The schedule of tests\.support\.app\.tasks\.nothing"):
        schedule(expression)(nothing)

    assert nothing.module_path not in declared


def test_a_leap_day_is_waited_for():
    assert cron("0 0 29 2 *").next(utc("2026-03-01T00:00")) == utc("2028-02-29T00:00")


@pytest.mark.parametrize(
    ("days", "expected"),
    [
        ("0", ["11-29", "12-06"]),
        ("7", ["11-29", "12-06"]),
        ("SUN", ["11-29", "12-06"]),
        ("5-7", ["11-29", "12-04", "12-05"]),
        ("1,7", ["11-29", "11-30"]),
        ("*/7", ["11-29", "12-06"]),
    ],
)
def test_sunday_is_day_0_and_day_7(days, expected):
    found = cron(f"0 0 * * {days}").upcoming(utc("2026-11-28T00:01"), len(expected))

    assert [f"{tick:%m-%d}" for tick in found] == expected


def test_of_two_fields_for_days_either_may_match():
    assert ticks(cron("0 0 13 * fri"), "2026-02-10T00:00", 3) == ["02-13T00:00", "02-20T00:00", "02-27T00:00"]


@pytest.mark.parametrize(("alias", "expected"), [("@hourly", "05-05T06:00"), ("@Daily", "05-06T00:00")])
def test_the_usual_names_are_known(alias, expected):
    assert ticks(cron(alias), "2026-05-05T05:30", 1) == [expected]


# ---- intervals


def test_an_interval_counts_from_a_fixed_moment():
    every = Timing("", 300, "UTC")

    assert ticks(every, "2026-05-05T05:01", 2) == ticks(every, "2026-05-05T05:04", 2) == ["05-05T05:05", "05-05T05:10"]


def test_a_week_begins_on_monday():
    assert Timing("", 7 * 24 * 3600, "UTC").next(utc("2026-05-05T05:01")) == utc("2026-05-11T00:00")


@pytest.mark.parametrize(
    ("timing", "first", "newest"),
    [
        (cron("* * * * *"), "2026-05-01T00:00", "2026-05-05T05:17"),
        (cron("0 3 * * *", BERLIN), "2026-05-01T01:00", "2026-05-05T01:00"),
        (cron("0 0 1 1 *"), "2020-01-01T00:00", "2026-01-01T00:00"),
        (cron("0 0 29 2 *"), "2024-02-29T00:00", "2024-02-29T00:00"),
        (Timing("", 7, "UTC"), "2020-01-01T00:00:04", "2026-05-05T05:17:28"),
    ],
)
def test_the_newest_of_many_missed_ticks_is_found(timing, first, newest):
    first = timing.next(utc(first) - timedelta(seconds=1))

    found = timing.latest(first, utc("2026-05-05T05:17:30"))

    assert found == timing.next(found - timedelta(seconds=1)) <= utc("2026-05-05T05:17:30") < timing.next(found)
    assert found == utc(newest)


def test_the_newest_of_a_months_missed_ticks_is_found_in_a_few_steps(monkeypatch):
    """Upkeep renews no leases meanwhile, and the schedule's row is locked."""
    steps = []
    monkeypatch.setattr(schedules, "CronSim", lambda *args: steps.append(args) or CronSim(*args))
    office_hours = cron("* 9-17 * * mon-fri", BERLIN)

    newest = office_hours.latest(utc("2026-03-02T08:00"), utc("2026-05-04T05:00"))

    assert newest == utc("2026-05-01T15:59")
    assert len(steps) < 100


# ---- a schedule that a deploy has moved


def first_after_a_deploy_at(now, old, new, *, served):
    """The old schedule was served until *served*, and what came after it was not."""
    old, new, last = cron(old), cron(new), utc(served)
    first = first_tick_of_successor(new, old, planned=old.next(last), last=last, now=utc(now))
    return new.latest(first, utc(now)) if first <= utc(now) else first


@pytest.mark.parametrize(
    ("now", "served", "expected"),
    [
        ("2026-05-05T02:00", "2026-05-04T02:30", "2026-05-05T03:00"),  # before both
        ("2026-05-05T02:45", "2026-05-04T02:30", "2026-05-05T03:00"),  # between: all workers had stopped at 02:30
        ("2026-05-05T03:10", "2026-05-04T02:30", "2026-05-05T03:00"),  # after both: this is made up for
        ("2026-05-05T02:45", "2026-05-05T02:30", "2026-05-06T03:00"),  # between, and it has run tonight
        ("2026-05-05T12:00", "2026-05-05T02:30", "2026-05-06T03:00"),
    ],
)
def test_what_is_moved_from_half_past_two_to_three_runs_once_that_night(now, served, expected):
    assert first_after_a_deploy_at(now, "30 2 * * *", "0 3 * * *", served=served) == utc(expected)


@pytest.mark.parametrize(
    ("old", "new", "now", "served", "expected"),
    [
        ("30 2 * * *", "0 1 * * *", "2026-05-05T02:45", "2026-05-04T02:30", "2026-05-05T01:00"),
        ("30 2 * * *", "0 14 * * *", "2026-05-05T10:00", "2026-05-05T02:30", "2026-05-05T14:00"),
        ("30 2 * * *", "* * * * *", "2026-05-05T10:00", "2026-05-05T02:30", "2026-05-05T10:01"),
        ("*/5 * * * *", "0 3 * * *", "2026-05-05T02:52", "2026-05-05T02:50", "2026-05-05T03:00"),
    ],
)
def test_what_becomes_another_time_altogether_begins_with_its_next_tick(old, new, now, served, expected):
    assert first_after_a_deploy_at(now, old, new, served=served) == utc(expected)


# ---- the decorator


def test_it_returns_the_task_unchanged():
    assert schedule("@daily")(nothing) is nothing


def test_django_own_time_zone_holds_where_none_is_given(settings):
    settings.TIME_ZONE = "Asia/Tokyo"

    schedule("@daily")(nothing)

    assert declared[nothing.module_path].timing == Timing("@daily", None, "Asia/Tokyo")


def test_several_may_be_stacked_if_they_have_names():
    schedule("@daily", args=[1, 2])(schedule(every=timedelta(minutes=5), name="often", args=[3, 4])(add))

    assert {name: each.args for name, each in declared.items() if each.task.func is add.func} == {
        "often": [3, 4],
        add.module_path: [1, 2],
    }


def test_a_second_one_without_a_name_breaks_the_import():
    schedule("@daily")(nothing)

    with pytest.raises(InvalidTask, match=r"two schedules 'tests\.support\.app\.tasks\.nothing'.*name=\.\.\."):
        schedule("@hourly")(nothing)


def test_a_module_may_be_loaded_again():
    def load():
        def again(): ...

        again.__qualname__ = "again"
        return schedule("@daily")(task(again))

    load()
    newest = load()

    assert declared[newest.module_path].task.func is newest.func


def test_jobs_may_be_routed_elsewhere():
    schedule("@daily", queue_name="slow", priority=-5, args=[1])(send_receipt)

    definition = declared[send_receipt.module_path].definition(max_attempts=5)

    assert (definition["queue_name"], definition["priority"], definition["max_attempts"]) == ("slow", -5, 2)
    assert (send_receipt.queue_name, send_receipt.priority) == ("email", 20)


def test_a_task_of_django_own_decorator_can_be_scheduled():
    plain = django_task(nothing.func)

    assert schedule("@daily")(plain) is plain


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"args": [1]}, "add() cannot be called with these arguments"),
        ({"args": [1, object()]}, "cannot be stored as JSON"),
        ({"args": [1], "kwargs": {"b": 2}, "tick_argument": "b"}, "'b' is given twice"),
        ({"args": [1, 2], "tick_argument": "day"}, "add() cannot be called with these arguments"),
        ({"args": [1, 2], "timezone": "Mars/Base"}, "There is no time zone 'Mars/Base'"),
        ({"args": [1, 2], "missed": "never"}, "missed must be"),
        ({"args": [1, 2], "name": ""}, "name must be a string"),
        ({"args": [1, 2], "every": timedelta(minutes=1)}, "and not both"),
        ({"args": [1, 2], "queue_name": "unheard-of"}, "has no 'unheard-of'"),
    ],
)
def test_a_schedule_that_could_not_work_is_refused(options, sentence):
    with pytest.raises(InvalidTask) as refusal:
        schedule("@daily", **options)(add)

    assert sentence in str(refusal.value)


@pytest.mark.parametrize(
    "every", [timedelta(0), timedelta(milliseconds=1500), timedelta(days=400), timedelta(seconds=-5), 300]
)
def test_an_interval_is_whole_seconds_of_a_year_at_most(every):
    with pytest.raises(InvalidTask):
        schedule(every=every)(nothing)


def test_below_the_task_it_says_where_it_belongs():
    with pytest.raises(InvalidTask, match="must be placed above @task"):
        schedule("@daily")(nothing.func)
    with pytest.raises(InvalidTask, match="with parentheses"):
        schedule(nothing)(nothing.func)


def test_the_argument_for_the_moment_may_be_a_keyword_of_the_task():
    schedule("@daily", args=[7], tick_argument="note")(confirm_order)

    assert declared[confirm_order.module_path].kwargs == {}
