"""
Check the limits of tasks whose jobs are inserted without them: handlers, and jobs from SQL.

A worker may claim such a job only to add its limits, so a claim counts only if the task has recorded a call. The call
counts as running until its claim ends, which a trigger records. A stopped worker may go on after that, as it may for
any job whose lease has expired.
"""

from collections import defaultdict
from datetime import datetime, timedelta
from itertools import accumulate
from typing import Any, NamedTuple

from . import effects
from .server import Server

MAX_RUNNING = 2
STARTS_PER_SECOND = 4
WITH_MAX_RUNNING = ("limited_handler", "limited_from_sql")
WITH_RATE = ("handler_at_a_rate", "at_a_rate_from_sql")

CREATE_SQL = """
CREATE TABLE chaos_call (
    run uuid PRIMARY KEY, task text, job_id bigint, claimed_at timestamptz,
    called_at timestamptz DEFAULT clock_timestamp()
);
CREATE TABLE chaos_claim (job_id bigint, claimed_at timestamptz, ended_at timestamptz, may_be_refunded bool);
CREATE FUNCTION chaos_record_claim() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO chaos_claim
    VALUES (OLD.id, OLD.claimed_at, clock_timestamp(), NEW.attempts < OLD.attempts OR NEW.status = 'cancelled');
    RETURN NULL;
END $$;
CREATE TRIGGER chaos_record_claim AFTER UPDATE ON django_pgqueue_job FOR EACH ROW
    WHEN (OLD.status = 'running' AND NEW.status <> 'running') EXECUTE FUNCTION chaos_record_claim();
"""

RECORD_SQL = """
INSERT INTO chaos_call (run, task, job_id, claimed_at)
VALUES (%(run)s, %(kind)s, %(job_id)s, %(claimed_at)s)
    ON CONFLICT (run) DO NOTHING
"""

CALLS_SQL = """
SELECT task, job_id, claimed_at, called_at, ended_at, may_be_refunded
  FROM chaos_call
  JOIN chaos_claim USING (job_id, claimed_at)
 WHERE called_at < ended_at
 ORDER BY claimed_at
"""


class Call(NamedTuple):
    job_id: int
    claimed_at: datetime
    called_at: datetime
    ended_at: datetime
    may_be_refunded: bool  # If so, it doesn't count toward a rate.


class Limits(NamedTuple):
    """The numbers of *calls* that were checked, by task."""

    calls: dict[str, int]
    violations: list[str]


def record_call(context: Any, task: str, token: str) -> None:
    effects.record(context, task, token, RECORD_SQL)


def examine(server: Server) -> Limits:
    calls = defaultdict(list)
    for task, *values in server.fetch(CALLS_SQL):
        calls[task].append(Call(*values))
    violations = [f"{task}: {text}" for task in WITH_MAX_RUNNING for text in _too_many_at_once(calls[task])]
    violations += [f"{task}: {text}" for task in WITH_RATE for text in _too_many_in_a_second(calls[task])]
    return Limits({task: len(each) for task, each in sorted(calls.items())}, violations)


def _too_many_at_once(calls: list[Call]) -> list[str]:
    changes = sorted(
        (at, change, call.job_id) for call in calls for at, change in ((call.called_at, 1), (call.ended_at, -1))
    )
    running = accumulate(change for _, change, _ in changes)
    return [
        f"{count} were running when job {job_id} was called at {at}"
        for (at, change, job_id), count in zip(changes, running, strict=True)
        if change > 0 and count > MAX_RUNNING
    ]


def _too_many_in_a_second(calls: list[Call]) -> list[str]:
    """A start is counted between its claim and its call, so both must be within the second."""
    counted = [call for call in calls if not call.may_be_refunded]
    violations = []
    for index, first in enumerate(counted):
        until = first.claimed_at + timedelta(seconds=1)
        if (count := sum(call.called_at < until for call in counted[index:])) > STARTS_PER_SECOND:
            violations.append(f"{count} started within a second of job {first.job_id}, claimed at {first.claimed_at}")
    return violations
