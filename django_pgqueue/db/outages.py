"""
Queue outages: a service that all jobs of a queue need, such as a message broker, is unavailable.

An outage starts when a task raises `Unavailable`. It is stored as a pause (see `paused_queues`), so claims skip the
queue regardless of its backlog. Periodically, one job is claimed as a *probe*. If it does not raise `Unavailable`, the
outage ends.

No job depends on the row. If it is deleted too early, the next job hits the outage and recreates it.
"""

from .base import Connection, change, text_for
from .paused_queues import BY_OUTAGE, resume

# The interval between probes is a tenth of the outage's duration so far, within these bounds.
MIN_PROBE_INTERVAL_SECONDS = 1.0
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
    """Start or extend the outage of a queue, and schedule its next probe."""
    reason = text_for(connection)(reason[:MAX_REASON_CHARS])
    change(connection, REPORT_OUTAGE_SQL, {**_parameters(backend, queue_name), "reason": reason})


# If the probe's worker dies and never reports the result, the next probe follows after the maximum interval.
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
    """Return whether the caller should probe the queue now. Only one of several concurrent callers gets ``True``."""
    return change(connection, TAKE_PROBE_SQL, _parameters(backend, queue_name)) == 1


def end(connection: Connection, backend: str, queue_name: str) -> None:
    """End the outage of a queue. Pauses by operators remain."""
    resume(connection, backend, queue_name, BY_OUTAGE)


def _parameters(backend: str, queue_name: str) -> dict[str, str | float]:
    return {
        "backend": backend,
        "queue_name": queue_name,
        "paused_by": BY_OUTAGE,
        "shortest": MIN_PROBE_INTERVAL_SECONDS,
        "longest": MAX_PROBE_INTERVAL_SECONDS,
    }
