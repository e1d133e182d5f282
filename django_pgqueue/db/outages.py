"""
The outage of a queue: something that all of its jobs need is away, such as the broker of messages.

It begins when a task raises `Unavailable`. It is a pause like those of people (`paused_queues`), so claims pass over
the queue, however many jobs wait there. Now and then one job is claimed all the same, the *probe*. If that does not
raise `Unavailable`, the outage is over.

No job depends on the row. If it is deleted too early, the next job meets the outage and writes it again.
"""

from .base import Connection, change, text_for
from .paused_queues import BY_OUTAGE, resume

# Between two probes lies a tenth of the time that the outage has lasted, within these limits.
SHORTEST_PROBE_PAUSE_SECONDS = 1.0
MAX_PROBE_INTERVAL_SECONDS = 30.0
MAX_REASON_CHARS = 500

REPORT_OUTAGE_SQL = """
INSERT INTO django_pgqueue_pause AS pause (backend, queue_name, paused_by, note, paused_at, heeded_by, probe_at)
VALUES (
    %(backend)s, %(queue_name)s, %(paused_by)s, %(reason)s, clock_timestamp(), '[]',
    clock_timestamp() + make_interval(secs => %(shortest)s::float8)
)
    ON CONFLICT (backend, queue_name, paused_by) DO UPDATE
          SET note = EXCLUDED.note,
              probe_at = GREATEST(
                  EXCLUDED.probe_at,
                  clock_timestamp()
                      + LEAST((clock_timestamp() - pause.paused_at) / 10, make_interval(secs => %(longest)s::float8))
              )
"""


def report(connection: Connection, backend: str, queue_name: str, reason: str) -> None:
    """Let the outage of a queue begin, or go on, and set the time of its next probe."""
    reason = text_for(connection)(reason[:MAX_REASON_CHARS])
    change(connection, REPORT_OUTAGE_SQL, {**_parameters(backend, queue_name), "reason": reason})


# If nobody reports how this probe has ended, because its worker has died, the next follows after the longest pause.
TAKE_PROBE_SQL = """
UPDATE django_pgqueue_pause
   SET probe_at = clock_timestamp() + make_interval(secs => %(longest)s::float8)
 WHERE id = (
        SELECT id
          FROM django_pgqueue_pause
         WHERE backend = %(backend)s
           AND queue_name = %(queue_name)s
           AND paused_by = %(paused_by)s
           AND probe_at <= clock_timestamp()
           FOR NO KEY UPDATE SKIP LOCKED
     )
"""


def take_probe(connection: Connection, backend: str, queue_name: str) -> bool:
    """Return whether it is time for a probe of the queue. Of all who ask, one is told so."""
    return change(connection, TAKE_PROBE_SQL, _parameters(backend, queue_name)) == 1


def end(connection: Connection, backend: str, queue_name: str) -> None:
    """End the outage of a queue. The pauses of people stay."""
    resume(connection, backend, queue_name, BY_OUTAGE)


def _parameters(backend: str, queue_name: str) -> dict[str, str | float]:
    return {
        "backend": backend,
        "queue_name": queue_name,
        "paused_by": BY_OUTAGE,
        "shortest": SHORTEST_PROBE_PAUSE_SECONDS,
        "longest": MAX_PROBE_INTERVAL_SECONDS,
    }
