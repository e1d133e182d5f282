"""
Queues that people have paused: workers start none of their jobs until all who paused a queue have resumed it.

A pause may have an end. Whether it is over says the database's clock, so the row need not be deleted then.
"""

from datetime import datetime
from typing import Any, NamedTuple

from .base import Connection, change, fetch

LONGEST_SECONDS = 100 * 365 * 86_400  # PostgreSQL's calendar goes on where Python's ends, and workers read the end
BY_OUTAGE = "(outage)"  # in the place of a person, for the pauses of `outages`

PAUSE_SQL = """
INSERT INTO django_pgqueue_pause (backend, queue_name, paused_by, note, paused_at, until, heeded_by)
VALUES (
    %(backend)s, %(queue_name)s, %(paused_by)s, %(note)s, clock_timestamp(),
    clock_timestamp() + make_interval(secs => %(seconds)s::float8), '[]'
)
    ON CONFLICT (backend, queue_name, paused_by) DO UPDATE
          SET note = EXCLUDED.note,
              paused_at = EXCLUDED.paused_at,
              until = EXCLUDED.until,
              heeded_by = '[]'
RETURNING id
"""

RESUME_SQL = """
DELETE FROM django_pgqueue_pause
 WHERE backend = %(backend)s
   AND queue_name = %(queue_name)s
   AND (%(paused_by)s::text IS NULL OR paused_by = %(paused_by)s)
"""

PAUSES_SQL = """
SELECT queue_name, paused_by, note, paused_at,
       -- A pause that ends after Python's calendar, or at 'infinity', has no end.
       CASE WHEN until < '9999-12-30' THEN until END
  FROM django_pgqueue_pause
 WHERE backend = %(backend)s
   AND (until IS NULL OR until > clock_timestamp())
 ORDER BY queue_name, paused_at
"""

# Workers of earlier releases do not heed a pause, and so are missing here.
HEED_SQL = """
UPDATE django_pgqueue_pause
   SET heeded_by = heeded_by || jsonb_build_array(%(worker)s::text)
 WHERE backend = %(backend)s
   AND NOT heeded_by @> jsonb_build_array(%(worker)s::text)
"""


class Pause(NamedTuple):
    """Somebody has paused a queue; *until* is ``None`` for a pause without an end."""

    queue_name: str
    paused_by: str
    note: str
    paused_at: datetime
    until: datetime | None

    @property
    def is_outage(self) -> bool:
        return self.paused_by == BY_OUTAGE

    def __str__(self) -> str:
        end = "" if self.until is None else f" until {self.until:%Y-%m-%d %H:%M %Z}"
        note = f": {' '.join(self.note.split())}" if self.note else ""
        since = f"{self.paused_at:%Y-%m-%d %H:%M %Z}"
        by = "an outage" if self.is_outage else self.paused_by
        return f"{self.queue_name!r} has been paused by {by} since {since}{end}{note}"


def pause(
    connection: Connection, backend: str, queue_name: str, paused_by: str, note: str = "", seconds: float | None = None
) -> int:
    """
    Pause a queue for *seconds*, or until it is resumed. Return the id of the row.

    Each of those who pause a queue has one row, so a second pause by the same person takes the place of the first.
    """
    parameters: dict[str, Any] = {
        "backend": backend,
        "queue_name": queue_name,
        "paused_by": paused_by,
        "note": note,
        "seconds": None if seconds is None else min(seconds, LONGEST_SECONDS),
    }
    return fetch(connection, PAUSE_SQL, parameters)[0][0]


def resume(connection: Connection, backend: str, queue_name: str, paused_by: str | None = None) -> int:
    """End the pause of a queue by *paused_by*, or by everybody. Return how many pauses that were."""
    return change(connection, RESUME_SQL, {"backend": backend, "queue_name": queue_name, "paused_by": paused_by})


def pauses(connection: Connection, backend: str) -> list[Pause]:
    """Return the pauses that hold now."""
    return [Pause(*row) for row in fetch(connection, PAUSES_SQL, {"backend": backend})]


def acknowledge(connection: Connection, backend: str, worker: str) -> None:
    """Note that *worker* has heard of all pauses."""
    change(connection, HEED_SQL, {"backend": backend, "worker": worker})
