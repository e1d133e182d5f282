"""Find out whether the caller's own transaction keeps it from seeing a job finish."""

from .base import Connection, fetch, is_session_in_transaction

# A visible row whose transaction is still in progress was written by the caller's, or by one of its savepoints.
# pg_xact_status() takes 64-bit ids, so xmin is rebuilt from its distance to the transaction's own id.
OWN_WRITE_SQL = """
SELECT current_setting('transaction_isolation') IN ('repeatable read', 'serializable'),
       own IS NOT NULL,
       (
           SELECT CASE WHEN distance < 2 ^ 24 THEN pg_xact_status((own + distance)::text::xid8) = 'in progress' END
             FROM django_pgqueue_job, LATERAL (SELECT (xmin::text::bigint - own) & 4294967295 AS distance) AS written
            WHERE id = %(id)s
       )
  FROM (SELECT pg_current_xact_id_if_assigned()::text::bigint AS own) AS transaction
"""


def why_waiting_is_endless(connection: Connection, job_id: int, *, is_kept: bool) -> str | None:
    """
    Return why the open transaction on *connection* would never see the job finish, or ``None`` if it could.

    *is_kept* means that an enqueue found the job by its key, which locks it.
    """
    if not is_session_in_transaction(connection):
        return None
    [(has_snapshot, has_written, is_own_write)] = fetch(connection, OWN_WRITE_SQL, {"id": job_id})
    if is_own_write or (is_kept and has_written):
        return "no worker can start it before the open transaction commits"
    return "at its isolation level, the open transaction never sees the job change" if has_snapshot else None
