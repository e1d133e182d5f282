"""
Write the endings of claims: succeed, retry, snooze, hold, fail, release.

There is one statement for each kind of ending. None has a join: the values of all jobs travel in arrays beside their
ids, and ``array_position`` finds those of a job. It looks through the ids one by one, so such a statement writes at
most SLICE rows. Results, which may be large, are one JSON object with the ids as keys.

A row that was not changed is read once more, and its outcome is one of three things: *busy* (the claim still
holds, but someone has locked the row), *settled* (the row is as we wrote it: the COMMIT got through and its answer did
not), or *lost*.

To add an outcome: its class goes to `outcomes`, its statement to `outcome_sql`; here go the function that runs it, its
place in `_statements_for`, and how its row looks afterwards, in _STANDS_AS_WRITTEN.

The statement for each outcome of a claim. `settle` runs them, and explains their parameters.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager
from itertools import groupby
from typing import Any

from django_pgqueue.core.outcomes import (
    Claim,
    ErrorRecord,
    Failed,
    FinalizeResult,
    Held,
    Outcome,
    Released,
    Retried,
    Snoozed,
    Succeeded,
    get_class_path,
)
from django_pgqueue.exceptions import Interrupted, UnstorableResult

from . import effects
from .attempts import RECORD_SQL, Record, record_parameters
from .base import ERRORS, Connection, fetch, is_lock_conflict, is_refusal, text_for
from .batches import write_isolating_errors
from .fence import FENCE, FENCE_OF_ONE, TOKEN, fences
from .limits.refunds import free_reserved_capacity, refund_sql
from .notifications import notify_queues_sql

SUCCEED_SQL = f"""
UPDATE django_pgqueue_job
   SET status = 'done',
       finished_at = clock_timestamp(),
       lease_until = NULL,
       return_value = %(results)s::jsonb -> id::text
 WHERE id = ANY(%(ids)s::bigint[])
   AND {FENCE}
RETURNING id
"""

# The same for one job. Workers keep its plan: it takes as long to plan as to run.
SUCCEED_ONE_SQL = f"""
UPDATE django_pgqueue_job
   SET status = 'done',
       finished_at = clock_timestamp(),
       lease_until = NULL,
       return_value = %(result)s::jsonb
 WHERE id = %(id)s::bigint
   AND {FENCE_OF_ONE}
RETURNING id
"""

RETRY_SQL = f"""
WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           available_at = clock_timestamp()
               + make_interval(secs => (%(delays)s::float8[])[array_position(%(ids)s::bigint[], id)]),
           lease_until = NULL,
           last_error = (%(summaries)s::text[])[array_position(%(ids)s::bigint[], id)]
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, claim_version, attempts AS attempt, true AS counted, claimed_by, claimed_at,
              array_position(%(ids)s::bigint[], id) AS place, queue_name, available_at
), recorded AS ({RECORD_SQL}), rung AS ({notify_queues_sql("ended")})
SELECT id, (SELECT count(*) FROM rung) FROM ended
"""

# The attempt is refunded and leaves no record, but the job counts its snoozes. If its last error says that no worker
# knew its task, that is cleared, because this worker does.
SNOOZE_SQL = f"""
WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           available_at = clock_timestamp()
               + make_interval(secs => (%(delays)s::float8[])[array_position(%(ids)s::bigint[], id)]),
           attempts = attempts - 1,
           snoozes = snoozes + 1,
           last_error = CASE WHEN NOT starts_with(last_error, 'UnknownTask: ') THEN last_error END,
           lease_until = NULL
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, queue_name, available_at
), rung AS ({notify_queues_sql("ended")})
SELECT id, (SELECT count(*) FROM rung) FROM ended
"""

# The attempt is refunded, so that the job can run when it is unheld.
HOLD_SQL = f"""
UPDATE django_pgqueue_job
   SET status = 'held',
       attempts = attempts - 1,
       last_error = (%(reasons)s::text[])[array_position(%(ids)s::bigint[], id)],
       lease_until = NULL
 WHERE id = ANY(%(ids)s::bigint[])
   AND {FENCE}
RETURNING id
"""

FAIL_SQL = f"""
WITH ended AS (
    UPDATE django_pgqueue_job
       SET status = 'failed',
           finished_at = clock_timestamp(),
           lease_until = NULL,
           last_error = (%(summaries)s::text[])[array_position(%(ids)s::bigint[], id)]
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, claim_version, attempts AS attempt, true AS counted, claimed_by, claimed_at,
              array_position(%(ids)s::bigint[], id) AS place
), recorded AS ({RECORD_SQL}
), refunded AS ({refund_sql("ended WHERE id = ANY(%(unstarted)s::bigint[])")})
SELECT id FROM ended
"""

# The task was not called, or has met an outage. The attempt is refunded and leaves no record. The version rises, so
# that nobody who still has the claim can end it.
RELEASE_SQL = f"""
WITH released AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           claim_version = claim_version + 1,
           attempts = attempts - 1,
           -- Equal if this was the first claim: then the job has not started yet.
           started_at = NULLIF(started_at, claimed_at),
           available_at = GREATEST(available_at, clock_timestamp() + make_interval(secs => %(delay)s::float8)),
           last_error = COALESCE(NULLIF(%(reason)s::text, ''), last_error),
           lease_until = NULL
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
    RETURNING id, queue_name, available_at, claimed_at
), refunded AS ({refund_sql("released WHERE NOT %(was_called)s::bool")}
), rung AS ({notify_queues_sql("released")})
SELECT id, (SELECT count(*) FROM rung) FROM released
"""

# The task was interrupted. The attempt is recorded, and refunded unless this job was interrupted too often already:
# then it counts. If the last attempt counts, the job fails, at the same version as by any other failure. A failed job
# is not returned, so `_classify` reads its row, and its outcome becomes `Failed`.
INTERRUPT_SQL = f"""
WITH ended AS MATERIALIZED (
    SELECT id, claim_version, attempts AS attempt, claimed_by, claimed_at, 1 AS place,
           -- A requeue resets started_at, and so this count begins anew.
           (
               SELECT count(*)
                 FROM django_pgqueue_jobattempt AS earlier
                WHERE earlier.job_id = job.id
                  AND NOT earlier.counted
                  AND earlier.started_at >= job.started_at
           ) >= %(refunds)s AS counted,
           attempts >= max_attempts AS is_last
      FROM django_pgqueue_job AS job
     WHERE id = ANY(%(ids)s::bigint[])
       AND {FENCE}
     ORDER BY id
       FOR NO KEY UPDATE
), recorded AS ({RECORD_SQL}), failed AS (
    UPDATE django_pgqueue_job
       SET status = 'failed',
           finished_at = clock_timestamp(),
           last_error = %(message)s,
           lease_until = NULL
     WHERE id = ANY(ARRAY(SELECT id FROM ended WHERE counted AND is_last))
), released AS (
    UPDATE django_pgqueue_job
       SET status = 'pending',
           claim_version = claim_version + 1,
           attempts = CASE WHEN id = ANY(ARRAY(SELECT id FROM ended WHERE counted)) THEN attempts ELSE attempts - 1 END,
           available_at = GREATEST(available_at, clock_timestamp() + make_interval(secs => %(delay)s::float8)),
           last_error = %(message)s,
           lease_until = NULL
     WHERE id = ANY(ARRAY(SELECT id FROM ended WHERE NOT (counted AND is_last)))
    RETURNING id, queue_name, available_at
), rung AS ({notify_queues_sql("released")})
SELECT id, (SELECT count(*) FROM rung) FROM released
"""


SLICE = 200
SUCCESSES_SLICE = 2_000  # their statement does without ``array_position``
SLICE_CHARS = 8_000_000  # of the results in one statement: 200 large ones took longer than a statement may
MAX_REFUNDS = 20  # how many interruptions of one job cost no attempt
MAX_LAST_ERROR_CHARS = 500

Transaction = Callable[[], AbstractContextManager[Any]]
Outcomes = Sequence[Outcome]
Write = Callable[[Connection, list], Outcomes]  # returns the outcomes that it has not written

MISSING_SQL = f"""
SELECT id, claim_version, COALESCE({TOKEN}, 0), status, lane IS NULL
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
"""

LOCK_SQL = """
SELECT id
  FROM django_pgqueue_job
 WHERE id = ANY(%(ids)s::bigint[])
 ORDER BY id
   FOR NO KEY UPDATE SKIP LOCKED
"""

# The statuses that a row may have, at the version of the claim, if the outcome was written already.
_STANDS_AS_WRITTEN = {
    Succeeded: ("done",),
    Retried: ("pending", "blocked", "held", "cancelled"),  # someone may have held or cancelled the job since
    Snoozed: ("pending", "blocked", "held", "cancelled"),
    Held: ("held", "pending", "blocked", "cancelled"),
    Failed: ("failed",),
    Released: (),  # raises the version, unless the job fails
}

INTERRUPTED = ErrorRecord.plain(Interrupted, Interrupted.text)
REFUSED_TEXT = "The database refused to store the outcome of this attempt. See the worker's log for the reason."


def finalize(connection: Connection, outcomes: Outcomes) -> FinalizeResult:
    """
    Write *outcomes* in the open transaction.

    Raises whatever the database raises. Then the transaction is broken, and nothing is written: roll it back and call
    `finalize_isolating_errors`, which finds the outcomes that cannot be written.
    """
    settlement = FinalizeResult()
    for part in _one_for_each_job(outcomes):
        settlement.add(_settle_distinct(connection, part))
    return settlement


def _one_for_each_job(outcomes: Iterable[Outcome]) -> Iterable[list[Outcome]]:
    """
    Yield *outcomes* in parts that have no job twice, as the statements tell outcomes apart by the job's id.

    A worker that has lost a claim and then claimed the job anew may have an outcome for each claim.
    """
    rest = list(outcomes)
    while rest:
        part: dict[int, Outcome] = {}
        later = [outcome for outcome in rest if part.setdefault(outcome.claim.job_id, outcome) is not outcome]
        yield list(part.values())
        rest = later


def _settle_distinct(connection: Connection, outcomes: Outcomes) -> FinalizeResult:
    missing = [outcome for write, part in _statements_for(outcomes) for outcome in write(connection, part)]
    if not missing:
        return FinalizeResult(finalized=list(outcomes))
    ids = set(_ids(missing))
    settlement = FinalizeResult(finalized=[outcome for outcome in outcomes if outcome.claim.job_id not in ids])
    _classify(connection, missing, settlement)
    return settlement


def finalize_isolating_errors(connection: Connection, outcomes: Outcomes, transaction: Transaction) -> FinalizeResult:
    """
    Write *outcomes* after `settle` has failed, so that one bad row does not keep the others from being written.

    *transaction* opens a transaction, or a savepoint in one. Rows that others have locked come back as busy. If the
    database refuses an outcome, the job fails with REFUSED_TEXT instead. Errors that are not about single rows are
    raised, such as a lost connection or a missing table.
    """
    settlement = FinalizeResult()

    def write(part: Outcomes) -> None:
        try:
            with transaction():
                written = _settle_free(connection, part)
        except ERRORS as error:
            if not is_lock_conflict(error):
                raise
            written = FinalizeResult(busy=list(part))
        settlement.add(written)

    for outcome, error in write_isolating_errors(outcomes, write, is_refusal):
        settlement.add(_replace_refused(connection, outcome, error, transaction))
    return settlement


def _settle_free(connection: Connection, outcomes: Outcomes) -> FinalizeResult:
    """Write those of *outcomes* whose rows nobody has locked."""
    free = {job_id for (job_id,) in fetch(connection, LOCK_SQL, {"ids": _ids(outcomes)})}
    settlement = finalize(connection, [outcome for outcome in outcomes if outcome.claim.job_id in free])
    if locked := [outcome for outcome in outcomes if outcome.claim.job_id not in free]:
        _classify(connection, locked, settlement)
    return settlement


def _replace_refused(
    connection: Connection, outcome: Outcome, error: BaseException, transaction: Transaction
) -> FinalizeResult:
    replacement = Failed(outcome.claim, ErrorRecord.plain(UnstorableResult, REFUSED_TEXT))
    settlement = FinalizeResult(refused=[(outcome, error)])
    if outcome == replacement:  # the database refuses even this, so the job is recovered when its lease has ended
        settlement.lost.append(outcome)
    else:
        settlement.add(finalize_isolating_errors(connection, [replacement], transaction))
    return settlement


def _classify(connection: Connection, missing: Outcomes, settlement: FinalizeResult) -> None:
    """Read the rows of the *missing* outcomes, which were not written, and sort these into *settlement*."""
    rows = fetch(connection, MISSING_SQL, {"ids": _ids(missing)})
    statuses = {Claim.with_token(*claim): status for *claim, status, _ in rows}
    for outcome in missing:
        status = statuses.get(outcome.claim)
        if status == "running":
            settlement.busy.append(outcome)
        elif status in _STANDS_AS_WRITTEN[type(outcome)]:
            settlement.finalized.append(outcome)
        elif status == "done":
            # Only the holder of the claim can have written this: an atomic task, whose COMMIT got no answer.
            settlement.finalized.append(Succeeded(outcome.claim))
        elif status == "failed" and isinstance(outcome, Released) and outcome.started:
            # It was interrupted too often.
            settlement.finalized.append(
                Failed(outcome.claim, ErrorRecord.plain(Interrupted, outcome.reason or Interrupted.text))
            )
        else:
            settlement.lost.append(outcome)
    without_lane = {job_id for job_id, *_, has_no_lane in rows if has_no_lane}
    if lost := [outcome for outcome in settlement.lost if outcome.claim.job_id not in without_lane]:
        free_reserved_capacity(connection, lost)


def _statements_for(outcomes: Outcomes) -> list[tuple[Write, list]]:
    """Return the functions to call, each with the outcomes to call it with."""
    by_kind: dict[type[Outcome], list] = {Succeeded: [], Retried: [], Snoozed: [], Held: [], Failed: [], Released: []}
    for outcome in outcomes:
        by_kind[type(outcome)].append(outcome)
    calls: list[tuple[Write, list]] = []
    calls += [(_succeed, part) for part in _slices_of_successes(by_kind[Succeeded])]
    calls += [(_retry, part) for part in _slices(by_kind[Retried])]
    calls += [(_snooze, part) for part in _slices(by_kind[Snoozed])]
    calls += [(_hold, part) for part in _slices(by_kind[Held])]
    calls += [(_fail, part) for part in _slices(by_kind[Failed])]
    for (started, *_), group in groupby(sorted(by_kind[Released], key=_release_group), key=_release_group):
        calls.append((_interrupt if started else _release, list(group)))
    return calls


def _slices(outcomes: list) -> Iterable[list]:
    return (outcomes[start : start + SLICE] for start in range(0, len(outcomes), SLICE))


def _slices_of_successes(outcomes: list[Succeeded]) -> Iterable[list[Succeeded]]:
    """Cut *outcomes* into parts of up to SUCCESSES_SLICE, and of up to SLICE_CHARS unless one alone is larger."""
    start = chars = 0
    for place, (_, result) in enumerate(outcomes):
        if place - start == SUCCESSES_SLICE or (result and place > start and chars + len(result) > SLICE_CHARS):
            yield outcomes[start:place]
            start, chars = place, 0
        chars += len(result or "")
    if outcomes:
        yield outcomes[start:]


def _release_group(outcome: Released) -> tuple[bool, float, str, bool]:
    return outcome.started, outcome.delay_seconds, outcome.reason, outcome.was_called


def _succeed(connection: Connection, outcomes: list[Succeeded]) -> Outcomes:
    if len(outcomes) == 1:
        [(claim, result)] = [(outcome.claim, outcome.result) for outcome in outcomes]
        [fence] = fences([claim])
        return _change_each(
            connection, SUCCEED_ONE_SQL, {"id": claim.job_id, "fence": fence, "result": result}, outcomes
        )
    results = [f'"{outcome.claim.job_id}":{outcome.result}' for outcome in outcomes if outcome.result is not None]
    parameters = {**_claims(outcomes), "results": f"{{{','.join(results)}}}"}
    return _change_each(connection, SUCCEED_SQL, parameters, outcomes)


def _retry(connection: Connection, outcomes: list[Retried]) -> Outcomes:
    delays = [outcome.delay_seconds for outcome in outcomes]
    parameters = {**_claims(outcomes), **_errors(connection, outcomes), "delays": delays}
    return _change_each(connection, RETRY_SQL, parameters, outcomes)


def _snooze(connection: Connection, outcomes: list[Snoozed]) -> Outcomes:
    delays = [outcome.delay_seconds for outcome in outcomes]
    return _change_each(connection, SNOOZE_SQL, {**_claims(outcomes), "delays": delays}, outcomes)


def _hold(connection: Connection, outcomes: list[Held]) -> Outcomes:
    storable = text_for(connection)
    reasons = [storable(outcome.reason[:MAX_LAST_ERROR_CHARS]) for outcome in outcomes]
    missing = _change_each(connection, HOLD_SQL, {**_claims(outcomes), "reasons": reasons}, outcomes)
    if held := {each.claim.job_id: each.effect for each in outcomes if each.effect is not None and each not in missing}:
        effects.unhold_answered(connection, held)
    return missing


def _fail(connection: Connection, outcomes: list[Failed]) -> Outcomes:
    unstarted = _ids(outcome for outcome in outcomes if not outcome.was_called)
    parameters = {**_claims(outcomes), **_errors(connection, outcomes), "unstarted": unstarted}
    return _change_each(connection, FAIL_SQL, parameters, outcomes)


def _release(connection: Connection, outcomes: list[Released]) -> Outcomes:
    delay, reason = outcomes[0].delay_seconds, text_for(connection)(outcomes[0].reason[:MAX_LAST_ERROR_CHARS])
    parameters = {**_claims(outcomes), "delay": delay, "reason": reason, "was_called": outcomes[0].was_called}
    return _change_each(connection, RELEASE_SQL, parameters, outcomes)


def _interrupt(connection: Connection, outcomes: list[Released]) -> Outcomes:
    message = outcomes[0].reason or Interrupted.text
    parameters = {
        **_claims(outcomes),
        "delay": outcomes[0].delay_seconds,
        "refunds": MAX_REFUNDS,
        "message": message,
        **record_parameters(connection, [Record("released", get_class_path(Interrupted), "", message)]),
    }
    return _change_each(connection, INTERRUPT_SQL, parameters, outcomes)


def _change_each(connection: Connection, sql: str, parameters: dict[str, Any], outcomes: Outcomes) -> Outcomes:
    """Run *sql*, which returns the ids of the rows it has changed, and return the other *outcomes*."""
    changed = {row[0] for row in fetch(connection, sql, parameters)}
    return [outcome for outcome in outcomes if outcome.claim.job_id not in changed]


def _claims(outcomes: Outcomes) -> dict[str, Any]:
    return {"ids": _array(_ids(outcomes)), "fences": _array(fences(outcome.claim for outcome in outcomes))}


def _array(values: Iterable[object]) -> str:
    """Write *values* as an array of PostgreSQL, without quotes. With a list, psycopg would take 30 times as long."""
    return f"{{{','.join(map(str, values))}}}"


def _errors(connection: Connection, outcomes: Sequence[Retried | Failed]) -> dict[str, Any]:
    storable = text_for(connection)
    return {
        "summaries": [storable(outcome.error.summary[:MAX_LAST_ERROR_CHARS]) for outcome in outcomes],
        **record_parameters(connection, [_record(outcome) for outcome in outcomes]),
    }


def _record(outcome: Retried | Failed) -> Record:
    error = outcome.error
    return Record(outcome.attempt_outcome, error.class_path, error.fingerprint, error.message, error.traceback)


def _ids(outcomes: Iterable[Outcome]) -> list[int]:
    return [outcome.claim.job_id for outcome in outcomes]
