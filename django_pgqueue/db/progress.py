"""Store the progress that running tasks report. Every write is fenced, so a lost claim writes nothing."""

import json
from collections.abc import Mapping
from typing import Any

from django_pgqueue.core.errors import storable_text
from django_pgqueue.core.job_result import Progress
from django_pgqueue.core.outcomes import Claim

from .base import Connection, change, fetch, text_for
from .fence import FENCE, fences

# A process that lost a claim may hold a later claim on the same job, so the values are keyed by id and version.
_VALUE = "%(values)s::jsonb -> (id || ':' || claim_version)"

# Returns the ids of the jobs that were skipped because their rows are locked.
STORE_UNLOCKED_SQL = f"""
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
    UPDATE django_pgqueue_job SET progress = {_VALUE} WHERE id = ANY(ARRAY(SELECT id FROM unlocked))
)
SELECT ARRAY(SELECT id FROM held EXCEPT SELECT id FROM unlocked),
       -- Don't keep the rows locked while the commit waits for the disk or a standby: heartbeats would skip them.
       set_config('synchronous_commit', 'off', true)
"""

STORE_SQL = f"""
UPDATE django_pgqueue_job
   SET progress = {_VALUE}
 WHERE id = ANY(%(ids)s::bigint[])
   AND {FENCE}
"""


def store_unlocked(connection: Connection, values: Mapping[Claim, Progress]) -> set[int]:
    """
    Store the progress of each claim without waiting for row locks. Return the ids of the jobs that were locked.

    The transaction must write nothing else, because its commit is not durable.
    """
    return set(fetch(connection, STORE_UNLOCKED_SQL, _parameters(connection, values))[0][0])


def store(connection: Connection, claim: Claim, progress: Progress) -> None:
    """Store the *progress* of *claim* in the caller's transaction, waiting for the row's lock."""
    change(connection, STORE_SQL, _parameters(connection, {claim: progress}))


def _parameters(connection: Connection, values: Mapping[Claim, Progress]) -> dict[str, Any]:
    storable = text_for(connection)
    documents = {
        f"{claim.job_id}:{claim.version}": {"done": done, "total": total, "message": storable(storable_text(message))}
        for claim, (done, total, message) in values.items()
    }
    return {"ids": [claim.job_id for claim in values], "fences": fences(values), "values": json.dumps(documents)}
