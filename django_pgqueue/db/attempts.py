"""
Record attempts that did not succeed: a part of each statement that ends claims with an error.

Such a statement has a CTE called ``ended``, with a row for each attempt: *id*, *claim_version*, *attempt*, *counted*,
*claimed_by* and *claimed_at* of the job, and *place*, which is where the arrays have what is said about this attempt.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from .base import Connection, text_for

RECORD_SQL = """
    INSERT INTO django_pgqueue_jobattempt (
        job_id, claim_version, attempt, counted, worker, started_at, ended_at,
        outcome, error_class, fingerprint, message, traceback
    )
    SELECT id, claim_version, attempt, counted, claimed_by, claimed_at, clock_timestamp(),
           (%(outcomes)s::text[])[place],
           (%(error_classes)s::text[])[place],
           (%(fingerprints)s::text[])[place],
           (%(messages)s::text[])[place],
           (%(tracebacks)s::text[])[place]
      FROM ended
"""


class Record(NamedTuple):
    """What is said about one attempt, or about several that ended alike. *outcome* is an `AttemptOutcome`."""

    outcome: str
    error_class: str
    fingerprint: str
    message: str
    traceback: str = ""


def record_parameters(connection: Connection, records: Sequence[Record]) -> dict[str, Any]:
    """Return the parameters of RECORD_SQL; the first of *records* has place 1."""
    storable = text_for(connection)
    return {
        "outcomes": [record.outcome for record in records],
        "error_classes": [storable(record.error_class) for record in records],
        "fingerprints": [record.fingerprint for record in records],
        "messages": [storable(record.message) for record in records],
        "tracebacks": [storable(record.traceback) for record in records],
    }
