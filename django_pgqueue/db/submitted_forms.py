"""
Record which of the admin's forms have been submitted, and their outcomes. See `admin.submissions`.

A record is an effect without a job, so workers prune it. It is confirmed from the start, so nothing reports it as open.
"""

from .base import Connection, change, fetch

KEY_PREFIX = "django_pgqueue.admin:"

# Waits if another open transaction has inserted the same record.
BEGIN_FORM_SQL = """
INSERT INTO django_pgqueue_effect (key, status, token, error, held_jobs)
VALUES (%(key)s, 'happened', '', '', '[]')
    ON CONFLICT (key) DO NOTHING
"""


def begin(connection: Connection, key: str) -> bool:
    """Record the submission *key*. Return ``False`` if another request has done so."""
    return change(connection, BEGIN_FORM_SQL, {"key": key}) == 1


FINISH_FORM_SQL = """
UPDATE django_pgqueue_effect
   SET result = to_jsonb(%(outcome)s::text), ended_at = clock_timestamp()
 WHERE key = %(key)s
"""


def finish(connection: Connection, key: str, outcome: str) -> None:
    change(connection, FINISH_FORM_SQL, {"key": key, "outcome": outcome})


FORGET_FORM_SQL = "DELETE FROM django_pgqueue_effect WHERE key = %(key)s"


def forget(connection: Connection, key: str) -> None:
    change(connection, FORGET_FORM_SQL, {"key": key})


FORM_OUTCOME_SQL = "SELECT result #>> '{}' FROM django_pgqueue_effect WHERE key = %(key)s"


def outcome(connection: Connection, key: str) -> str | None:
    """Return what `finish` has stored for *key*, if anything."""
    return next((text for (text,) in fetch(connection, FORM_OUTCOME_SQL, {"key": key})), None)
