"""Change a running job, or its progress, on behalf of its task. Every write is fenced."""

from collections.abc import Mapping
from typing import Any

from django_pgqueue.core.errors import storable_text
from django_pgqueue.core.job_result import Progress
from django_pgqueue.core.jsonb import dump_jsonb
from django_pgqueue.core.outcomes import Claim

from .base import Connection, change, fetch, text_for
from .fence import FENCE, FENCE_OF_ONE, fences

# The columns that a task may change, and their types.
COLUMNS = {
    **dict.fromkeys(["args", "kwargs", "arg_types", "metadata", "on_dead_letter"], "jsonb"),
    **dict.fromkeys(["priority", "max_attempts", "max_refunds"], "int"),
    "queue_name": "text",
    "timeout": "float8",
    "expires_at": "timestamptz",
}


def update(connection: Connection, claim: Claim, values: Mapping[str, Any]) -> bool:
    """Write *values* to the job's columns. Return whether *claim* is still held; otherwise nothing is written."""
    assignments = ", ".join(_assignment(name) for name in values)
    sql = f"UPDATE django_pgqueue_job SET {assignments} WHERE id = %(id)s AND {FENCE_OF_ONE} RETURNING id"
    [fence] = fences([claim])
    return bool(fetch(connection, sql, {**values, "id": claim.job_id, "fence": fence}))


def _assignment(name: str) -> str:
    if name == "initial_metadata":  # only the first value is kept
        return "initial_metadata = COALESCE(initial_metadata, %(initial_metadata)s::jsonb)"
    return f"{name} = %({name})s::{COLUMNS[name]}"


# Makes the statement that follows in the same query a transaction like a worker's, which commits at the query's end.
ALONE_SQL = """
SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '500ms'; SET LOCAL enable_seqscan = off;
"""

_START_SQL = f"""
UPDATE django_pgqueue_job
   SET metadata = COALESCE(metadata, '{{{{}}}}') || %(metadata)s::jsonb{{last}}
 WHERE id = %(id)s AND {FENCE_OF_ONE} AND NOT ({{unless}})
RETURNING id
"""


def start_statement(claim: Claim, metadata: Mapping[str, Any], is_last: bool, unless: str) -> tuple[str, dict]:
    """Return the statement for `sources.mark_started` and its parameters. It returns a row if it changes the job."""
    sql = _START_SQL.format(last=", max_attempts = attempts, max_refunds = 0" if is_last else "", unless=unless)
    return sql, {"metadata": dump_jsonb(metadata), "id": claim.job_id, "fence": fences([claim])[0]}


# Fails on a standby, which may lack a claim only because it is behind.
WRITABLE_SQL = "SELECT FROM django_pgqueue_job WHERE false FOR KEY SHARE"


def is_held(connection: Connection, claim: Claim) -> bool:
    """Return whether *claim* is still valid. Raise if a read-only server doesn't have it."""
    sql = f"SELECT id FROM django_pgqueue_job WHERE id = %(id)s AND {FENCE_OF_ONE}"
    if fetch(connection, sql, {"id": claim.job_id, "fence": fences([claim])[0]}):
        return True
    change(connection, WRITABLE_SQL, {})
    return False


# A process that lost a claim may hold a later claim on the same job, so the values are keyed by id and version.
_PROGRESS = "%(values)s::jsonb -> (id || ':' || claim_version)"

# Returns the ids of the jobs that were skipped because their rows are locked.
STORE_UNLOCKED_PROGRESS_SQL = f"""
WITH held AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
), unlocked AS MATERIALIZED (
    SELECT id
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
     ORDER BY id
       FOR NO KEY UPDATE SKIP LOCKED
), stored AS (
    UPDATE django_pgqueue_job SET progress = {_PROGRESS} WHERE id = ANY(ARRAY(SELECT id FROM unlocked))
)
SELECT ARRAY(SELECT id FROM held EXCEPT SELECT id FROM unlocked),
       -- Don't keep the rows locked while the commit waits for the disk or a standby: heartbeats would skip them.
       set_config('synchronous_commit', 'off', true)
"""


def store_unlocked_progress(connection: Connection, values: Mapping[Claim, Progress]) -> set[int]:
    """
    Store the progress of each claim without waiting for row locks. Return the ids of the jobs that were locked.

    The transaction must write nothing else, because its commit is not durable.
    """
    return set(fetch(connection, STORE_UNLOCKED_PROGRESS_SQL, _progress_parameters(connection, values))[0][0])


STORE_PROGRESS_SQL = f"""
UPDATE django_pgqueue_job
   SET progress = {_PROGRESS}
 WHERE id = ANY(%(ids)s::bigint[])
   AND {FENCE}
"""


def store_progress(connection: Connection, claim: Claim, progress: Progress) -> None:
    """Store the *progress* of *claim* in the caller's transaction, waiting for the row's lock."""
    change(connection, STORE_PROGRESS_SQL, _progress_parameters(connection, {claim: progress}))


def _progress_parameters(connection: Connection, values: Mapping[Claim, Progress]) -> dict[str, Any]:
    storable = text_for(connection)
    documents = {
        f"{claim.job_id}:{claim.version}": {"done": done, "total": total, "message": storable(storable_text(message))}
        for claim, (done, total, message) in values.items()
    }
    return {"ids": [claim.job_id for claim in values], "fences": fences(values), "values": dump_jsonb(documents)}
