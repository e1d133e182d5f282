"""
Record unsuccessful attempts. RECORD_SQL is part of every statement that ends claims with an error.

That statement must define a CTE named ``ended`` with one row per attempt: the job's *id*, *claim_version*, *attempt*,
*counted*, *claimed_by* and *claimed_at*, and *ordinal*, the attempt's index in the array parameters.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from .base import Connection, text_for

RECORD_SQL = """
    INSERT INTO django_pgqueue_jobattempt (
        job_id, claim_version, attempt, counted, worker, started_at, ended_at,
        outcome, error_class, fingerprint, message, traceback, log
    )
    SELECT id, claim_version, attempt, counted, claimed_by, claimed_at, clock_timestamp(),
           (%(outcomes)s::text[])[ordinal],
           (%(error_classes)s::text[])[ordinal],
           (%(fingerprints)s::text[])[ordinal],
           (%(messages)s::text[])[ordinal],
           (%(tracebacks)s::text[])[ordinal],
           NULLIF((%(logs)s::text[])[ordinal], '')
      FROM ended
"""


class Record(NamedTuple):
    """The details of one attempt, or of several with the same error. *outcome* is an `AttemptOutcome`."""

    outcome: str
    error_class: str
    fingerprint: str
    message: str
    traceback: str = ""
    log: str = ""


def record_parameters(connection: Connection, records: Sequence[Record]) -> dict[str, Any]:
    """Return the parameters of RECORD_SQL. The first of *records* has ordinal 1."""
    storable = text_for(connection)
    return {
        "outcomes": [record.outcome for record in records],
        "error_classes": [storable(record.error_class) for record in records],
        "fingerprints": [record.fingerprint for record in records],
        "messages": [storable(record.message) for record in records],
        "tracebacks": [storable(record.traceback) for record in records],
        "logs": [storable(record.log) for record in records],
    }
