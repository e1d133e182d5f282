"""
Correct the next run of schedules whose changes workers didn't notice before the previous migration's trigger existed.

Other schedules keep their next run, which may be due. This is a separate migration so that it holds no table lock.
"""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from django.db import migrations

from ..db.base import change, fetch
from ..models.tables import stores_jobs
from ..schedules import Timing
from ._operations import QueueMigration

# In the order in which workers lock the rows.
PLANS_SQL = """
SELECT schedule_id, planned_for, is_enabled AND retired_at IS NULL, expression, every_seconds, time_zone,
       next_at, GREATEST(last_at, skipped_at), clock_timestamp()
  FROM django_pgqueue_schedule AS schedule
  JOIN django_pgqueue_scheduleprogress ON schedule_id = schedule.id
 ORDER BY schedule_id
"""

# Workers are running. A tick that one has planned since is right, unless the schedule should have none.
CORRECT_SQL = """
UPDATE django_pgqueue_scheduleprogress
   SET next_at = %(correct)s, problem = ''
 WHERE schedule_id = %(id)s
   AND planned_for = %(planned_for)s
   AND (next_at IS NOT DISTINCT FROM %(planned)s OR %(correct)s::timestamptz IS NULL)
"""


def replan(apps: Any, schema_editor: Any) -> None:
    connection = schema_editor.connection
    if not stores_jobs(connection):
        return
    for schedule_id, planned_for, is_on, expression, seconds, zone, *times in fetch(connection, PLANS_SQL, {}):
        planned, last, now = (each and each.astimezone(UTC) for each in times)
        with suppress(ValueError):  # workers report an invalid timing
            correct = _next_tick(Timing(expression, seconds, zone), planned, last, now) if is_on else None
            if correct != planned:
                parameters = {"id": schedule_id, "planned_for": planned_for, "planned": planned, "correct": correct}
                change(connection, CORRECT_SQL, parameters)


def _next_tick(timing: Timing, planned: datetime | None, last: datetime | None, now: datetime) -> datetime:
    if planned is None or timing.next(planned - timedelta(seconds=1)) != planned:
        return timing.next(now)
    # A deploy that moves a tick slightly leaves out the one that closely follows the last.
    return min(planned, timing.next(now if last is None else max(now, last + timing.period(now) / 4)))


class Migration(QueueMigration):
    dependencies = [
        ("django_pgqueue", "0035_schedule_trigger"),
    ]

    operations = [migrations.RunPython(replan, migrations.RunPython.noop)]
