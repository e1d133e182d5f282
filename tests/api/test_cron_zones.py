"""Cron expressions across every time zone's offset changes, compared with sampling the clock every 15 minutes."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo, available_timezones

import pytest

from django_pgqueue.schedules import Timing

DAY, STEP = timedelta(days=1), timedelta(minutes=15)


def clock_changes():
    """Return a zone and the times around it for each distinct change in this year and the next two."""
    first = datetime(datetime.now(UTC).year, 1, 1, tzinfo=UTC)
    changes = {}
    for zone in map(ZoneInfo, sorted(available_timezones())):
        for week in (first + number * 7 * DAY for number in range(3 * 53)):
            if offset(week, zone) != offset(week + 7 * DAY, zone):
                at = week
                for step in (DAY, STEP):
                    while offset(at + step, zone) == offset(week, zone):
                        at += step
                key = at.time(), offset(at, zone), offset(at + STEP, zone)
                changes[key] = zone, [at + number * STEP for number in range(-16, 17)]
    return list(changes.values())


def offset(timestamp, zone):
    return timestamp.astimezone(zone).utcoffset()


@pytest.mark.system
def test_ticks_follow_local_time_in_every_zone():
    changes = clock_changes()
    assert len(changes) > 20

    for zone, times in changes:
        local_times = {at: at.astimezone(zone).replace(tzinfo=None) for at in times}
        expected = {"*/15 * * * *": times, "30 * * * *": [at for at in times if local_times[at].minute == 30]}
        for hour in {local_time.hour for local_time in local_times.values()}:
            expected[f"*/15 {hour} * * *"] = [at for at in times if local_times[at].hour == hour]
        for fixed in (local_times[times[12]] + number * STEP for number in range(12)):
            expected[f"{fixed.minute} {fixed.hour} * * *"] = [next(at for at in times if local_times[at] >= fixed)]

        for expression, ticks in expected.items():
            for at in times:
                found = Timing(expression, None, zone.key).next(at)
                wanted = next((tick for tick in ticks if tick > at), None)
                assert (found if found <= times[-1] else None) == wanted, (zone, expression, at)


def test_a_wildcard_matches_in_both_passes_of_a_repeated_hour():
    timing, start = Timing("*/15 * * * *", None, "Europe/Berlin"), datetime(2026, 10, 24, 23, 45, tzinfo=UTC)
    times = [start + number * STEP for number in range(11)]

    assert [timing.next(at) for at in times[:-1]] == times[1:]


def test_expression_matching_only_skipped_times_is_rejected():
    with pytest.raises(ValueError, match="does not happen in the next 50 years"):
        Timing("*/15 2 * 3 0L", None, "Europe/Berlin").check()
