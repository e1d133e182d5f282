"""
Ask the worker that runs a job what its task is doing now.

The question is a notification, so that workers need not look for it. The answer is written into the worker's row, where
people also find it through a pooler that would swallow a notification.
"""

import json
import secrets
import time
from typing import Any

from .base import Connection, change, fetch

STACK_CHANNEL = "django_pgqueue_stack"  # the payload is a `Question` as JSON
ANSWER_SECONDS = 5.0
LOOK_SECONDS = 0.05

ASK_SQL = "SELECT pg_notify(%(channel)s, %(question)s)"

ANSWER_SQL = """
UPDATE django_pgqueue_worker
   SET stack = jsonb_build_object('token', %(token)s::text, 'text', %(text)s::text)
 WHERE name = %(worker)s
"""

# There are only a few workers. The answer is deleted once it is read.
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
    Return the stack of a running job's task, "" if its worker does not run it any more, ``None`` if nobody answers.

    *connection* must be in autocommit, or nobody would hear the question. Waits for up to ANSWER_SECONDS.
    """
    token = secrets.token_hex(8)
    question = json.dumps({"job": job_id, "token": token})
    fetch(connection, ASK_SQL, {"channel": STACK_CHANNEL, "question": question})
    until = time.monotonic() + ANSWER_SECONDS
    while time.monotonic() < until:
        time.sleep(LOOK_SECONDS)
        if answers := fetch(connection, TAKE_SQL, {"token": token}):
            return answers[0][0]
    return None


def parse_request(payload: str) -> tuple[int, str]:
    """Return the job's id and the token of the answer. Raises ``ValueError`` if *payload* is not a question."""
    match json.loads(payload):
        case {"job": int(job_id), "token": str(token)}:
            return job_id, token
    raise ValueError(f"Invalid stack request: {payload!r}")


def answer(connection: Connection, worker: str, token: str, text: str) -> None:
    """Leave the answer to the question with *token* in the row of *worker*."""
    parameters: dict[str, Any] = {"worker": worker, "token": token, "text": text}
    change(connection, ANSWER_SQL, parameters)
