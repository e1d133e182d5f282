"""Cron expressions across the clock changes of every time zone, compared with reading the clock every 15 minutes."""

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


def offset(moment, zone):
    return moment.astimezone(zone).utcoffset()


def test_every_zone_ticks_as_its_clocks_say():
    changes = clock_changes()
    assert len(changes) > 20

    for zone, times in changes:
        walls = {at: at.astimezone(zone).replace(tzinfo=None) for at in times}
        expected = {"*/15 * * * *": times, "30 * * * *": [at for at in times if walls[at].minute == 30]}
        for hour in {wall.hour for wall in walls.values()}:
            expected[f"*/15 {hour} * * *"] = [at for at in times if walls[at].hour == hour]
        for fixed in (walls[times[12]] + number * STEP for number in range(12)):
            expected[f"{fixed.minute} {fixed.hour} * * *"] = [next(at for at in times if walls[at] >= fixed)]

        for expression, ticks in expected.items():
            for at in times:
                found = Timing(expression, None, zone.key).next(at)
                wanted = next((tick for tick in ticks if tick > at), None)
                assert (found if found <= times[-1] else None) == wanted, (zone, expression, at)


def test_an_expression_whose_every_match_is_skipped_is_refused():
    with pytest.raises(ValueError, match="does not happen in the next 50 years"):
        Timing("*/15 2 * 3 0L", None, "Europe/Berlin").check()
