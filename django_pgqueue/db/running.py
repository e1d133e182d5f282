"""Change a running job on behalf of its task."""

from collections.abc import Mapping
from typing import Any

from django_pgqueue.core.outcomes import Claim

from .base import Connection, fetch
from .fence import FENCE_OF_ONE, fences

# The columns that a task may change, and their types.
COLUMNS = {
    **dict.fromkeys(["args", "kwargs", "arg_types", "metadata"], "jsonb"),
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
