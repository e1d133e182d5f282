"""
An independent record of task executions: one row each time a task runs to completion.

Rows are written on a separate autocommit connection that bypasses the proxy, and retried while the server is down. Each
row's key is chosen before the first try, so a retry can't insert a duplicate.
"""

import asyncio
import os
import time
import uuid
from typing import Any

import psycopg
from django.db import connection

CREATE_SQL = """
CREATE TABLE chaos_effect (
    run uuid PRIMARY KEY,
    token text NOT NULL,
    kind text NOT NULL,
    job_id bigint NOT NULL,
    attempt integer NOT NULL,
    claimed_at timestamptz NOT NULL, -- With job_id, identifies the claim.
    happened_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX ON chaos_effect (token);
CREATE TABLE chaos_once (token text NOT NULL, job_id bigint NOT NULL); -- Written in the jobs' own transactions.
"""

RECORD_SQL = """
INSERT INTO chaos_effect (run, token, kind, job_id, attempt, claimed_at)
VALUES (%(run)s, %(token)s, %(kind)s, %(job_id)s, %(attempt)s, %(claimed_at)s)
    ON CONFLICT (run) DO NOTHING
"""

OPTIONS = {
    "autocommit": True,
    "connect_timeout": 5,
    "options": "-c statement_timeout=10s -c default_transaction_read_only=off",
}
PAUSE_SECONDS = 0.1  # Between connection attempts.


def record(context: Any, kind: str, token: str, statement: str = RECORD_SQL) -> None:
    values = _values(context, kind, token)
    while True:
        try:
            with psycopg.connect(os.environ["CHAOS_OUTSIDE"], **OPTIONS) as connection:
                connection.execute(statement, values)
            return
        except psycopg.OperationalError:
            time.sleep(PAUSE_SECONDS)


async def arecord(context: Any, kind: str, token: str) -> None:
    values = _values(context, kind, token)
    while True:
        try:
            async with await psycopg.AsyncConnection.connect(os.environ["CHAOS_OUTSIDE"], **OPTIONS) as connection:
                await connection.execute(RECORD_SQL, values)
            return
        except psycopg.OperationalError:
            await asyncio.sleep(PAUSE_SECONDS)


def record_in_transaction(context: Any, token: str) -> None:
    """Record an effect in the job's own transaction."""
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO chaos_once (token, job_id) VALUES (%s, %s)", [token, context.task_result.job_id])


def _values(context: Any, kind: str, token: str) -> dict[str, Any]:
    result = context.task_result
    return {
        "run": uuid.uuid4(),
        "token": token,
        "kind": kind,
        "job_id": result.job_id,
        "attempt": context.attempt,
        "claimed_at": result.last_attempted_at,
    }
