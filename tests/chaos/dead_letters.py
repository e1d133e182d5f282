"""
Check that each failure of a job has exactly one job of its handler, and that this ran once unless a requeue stopped it.

A trigger records the failures, because a requeued job's row no longer shows them.
"""

from collections import Counter
from collections.abc import Collection
from typing import Any, NamedTuple

from django.db import connection

from .kinds import KINDS
from .server import Server

CREATE_SQL = """
CREATE TABLE chaos_failure (job_id bigint, claim_version bigint, task_path text, token text, cause text);
CREATE TABLE chaos_handled (handler_id bigint, job_id bigint); -- Written in the handlers' own transactions.
CREATE FUNCTION chaos_record_failure() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO chaos_failure VALUES (NEW.id, NEW.claim_version, NEW.task_path, NEW.args ->> 0, (
        SELECT outcome FROM django_pgqueue_jobattempt WHERE job_id = NEW.id ORDER BY claim_version DESC LIMIT 1
    ));
    RETURN NULL;
END $$;
CREATE TRIGGER chaos_record_failure AFTER UPDATE ON django_pgqueue_job FOR EACH ROW
    WHEN (NEW.status = 'failed' AND OLD.status <> 'failed') EXECUTE FUNCTION chaos_record_failure();
"""

# Every requeued job fails again, so a later failure shows a requeue.
FAILURES_SQL = """
SELECT job_id, claim_version, token, task_path, cause, claim_version < max(claim_version) OVER (PARTITION BY job_id)
  FROM chaos_failure
"""
HANDLERS_SQL = """
SELECT (dead_letter ->> 'job_id')::bigint, (dead_letter ->> 'claim_version')::bigint, args ->> 0, id, status,
       ARRAY(SELECT job_id FROM chaos_handled WHERE handler_id = id)
  FROM django_pgqueue_job
 WHERE dead_letter IS NOT NULL
"""


class Handlers(NamedTuple):
    """The numbers of failures that need a handler by their *causes*, and of the handlers' jobs by their *statuses*."""

    causes: dict[str, int]
    statuses: dict[str, int]
    violations: list[str]


def record_run(context: Any) -> None:
    with connection.cursor() as cursor:
        values = [context.task_result.job_id, context.dead_letter.job_id]
        cursor.execute("INSERT INTO chaos_handled VALUES (%s, %s)", values)


def examine(server: Server, rejected_ids: Collection[int]) -> Handlers:
    """A handler's job may fail only if it is among the *rejected_ids*, whose rows a trigger has rejected."""
    paths = {f"{__package__}.tasks.{kind.task}" for kind in KINDS.values() if kind.has_handler}
    failures = [row for row in server.fetch(FAILURES_SQL) if row[3] in paths]
    handlers = server.fetch(HANDLERS_SQL)
    expected, found = Counter(row[:3] for row in failures), Counter(row[:3] for row in handlers)
    violations = [
        f"claim {version} of job {job_id} ({token}) failed {expected[key]} times, and has {found[key]} handlers"
        for key in expected | found
        if (expected[key], found[key]) != (1, 1)
        for job_id, version, token in [key]
    ]
    requeued = {(job_id, version) for job_id, version, *_, was_requeued in failures if was_requeued}
    for job_id, version, _, handler_id, status, runs in handlers:
        may_not_run = {"cancelled": (job_id, version) in requeued, "failed": handler_id in rejected_ids}
        if not ((status, runs) == ("done", [job_id]) or (may_not_run.get(status) and not runs)):
            violations.append(f"handler {handler_id} of job {job_id} is {status}, and ran for the jobs {runs}")
    return Handlers(dict(Counter(row[4] for row in failures)), dict(Counter(row[4] for row in handlers)), violations)
