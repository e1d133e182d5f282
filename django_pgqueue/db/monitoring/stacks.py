"""
Request the current stack trace of a running job from its worker.

The request is a notification, so workers need not poll for it. The response is written to the worker's row, where the
requester can read it even through a pooler that drops notifications.
"""

import json
import secrets
import time
from typing import Any

from django_pgqueue.core.jsonb import dump_jsonb
from django_pgqueue.db.base import Connection, change, fetch

STACK_CHANNEL = "django_pgqueue_stack"  # the payload is a JSON object with a job id and a token
ANSWER_SECONDS = 5.0
POLL_SECONDS = 0.05

REQUEST_SQL = "SELECT pg_notify(%(channel)s, %(request)s)"

# The worker table is small and needs no index. Reading the response clears it.
TAKE_SQL = """
WITH answered AS (
    SELECT id, stack ->> 'text' AS text
      FROM django_pgqueue_worker
     WHERE stack ->> 'token' = %(token)s
), taken AS (
    UPDATE django_pgqueue_worker SET stack = NULL WHERE id IN (SELECT id FROM answered)
)
SELECT text FROM answered
"""


def request_stack(connection: Connection, job_id: int) -> str | None:
    """
    Return the stack trace of a running job, waiting up to ANSWER_SECONDS for it.

    Return ``""`` if the worker is no longer running the job, and ``None`` if no worker responds. *connection* must be
    in autocommit mode, or the notification is not delivered.
    """
    token = secrets.token_hex(8)
    request = dump_jsonb({"job": job_id, "token": token})
    fetch(connection, REQUEST_SQL, {"channel": STACK_CHANNEL, "request": request})
    deadline = time.monotonic() + ANSWER_SECONDS
    while time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        if answers := fetch(connection, TAKE_SQL, {"token": token}):
            return answers[0][0]
    return None


def parse_request(payload: str) -> tuple[int, str]:
    """Return the job id and token of a request. Raise ``ValueError`` if *payload* is not a valid request."""
    match json.loads(payload):
        case {"job": int(job_id), "token": str(token)}:
            return job_id, token
    raise ValueError(f"Invalid stack request: {payload!r}")


ANSWER_SQL = """
UPDATE django_pgqueue_worker
   SET stack = jsonb_build_object('token', %(token)s::text, 'text', %(text)s::text)
 WHERE name = %(worker)s
"""


def answer(connection: Connection, worker: str, token: str, text: str) -> None:
    """Write the response to the request *token* to the row of *worker*."""
    parameters: dict[str, Any] = {"worker": worker, "token": token, "text": text}
    change(connection, ANSWER_SQL, parameters)
