"""The limits in docs/reference.md are those of the code."""

import re

from django.core.management import load_command_class

from django_pgqueue import backoff, conf, effects, keys, outcomes, payload, raised
from django_pgqueue.messaging import broker, publishing
from django_pgqueue.statements import consumed, database, settle
from django_pgqueue.statements import effects as recorded_effects
from django_pgqueue.statements.outages import LONGEST_PROBE_PAUSE_SECONDS
from django_pgqueue.worker import cancelling, connection, connection_limit, outages, refusals
from django_pgqueue.worker.child import jobs_in_hand, loop
from django_pgqueue.worker.slots import interrupter, job_in_hand
from django_pgqueue.worker.supervisor import hangs, listener, restarts, supervisor

from .documents import ROOT, rows, section

LEASE_SECONDS = conf.Options().lease_seconds
GRACE_SECONDS = load_command_class("django_pgqueue", "runworker").create_parser("", "").get_default("grace")


def server_limit(name: str) -> float:
    """Return the seconds to which a worker's session sets the limit *name* of the server."""
    [(number, unit)] = re.findall(rf"SET {name} = '(\d+)(m?s)'", database.SESSION_SQL)
    return int(number) / {"s": 1, "ms": 1_000}[unit]


def recovery_patience() -> float:
    session = connection.Session("default", "upkeep", LEASE_SECONDS / 6)
    return session.longest_return_seconds(LEASE_SECONDS / 3)


OF_A_JOB = {
    "arguments, or a result": [payload.MAX_JSON_BYTES],
    "nesting of arguments and results": [payload.MAX_DEPTH],
    "a queue name": [conf.MAX_QUEUE_NAME_LENGTH],
    "a job key, and each other key": [conf.MAX_JOB_KEY_LENGTH],
    "`max_running`": [keys.UNLIMITED - 1],
    "`rate_limit`": [keys.MAX_RATE],
    "a task's dotted path": [conf.MAX_TASK_PATH_LENGTH],
    "a stored error message": [raised.MAX_MESSAGE_CHARS],
    "a stored traceback": [raised.MAX_TRACEBACK_CHARS],
    "attempts refunded because a worker stopped, or for a database fault": [settle.MAX_REFUNDS],
    "waiting for a database connection": [connection_limit.WAIT_SECONDS],
    "snoozes; the next one makes it a dead letter": [outcomes.MAX_SNOOZES],
    "a delay before the next attempt": [backoff.MAX_DELAY_SECONDS / 86_400],
}
OF_A_CLAIM = {
    "a lease without renewal": [LEASE_SECONDS],
    "between two renewals": [LEASE_SECONDS / 3],
    "a claimed job that finds no free slot, before it goes back": [jobs_in_hand.STALE_SECONDS],
    "before a job is tried again whose task the worker does not know": [
        backoff.UNKNOWN_TASK_DELAY_SECONDS,
        backoff.LONGEST_UNKNOWN_TASK_DELAY_SECONDS,
    ],
    "before a job is tried again whose row the database refuses to write": [
        refusals.FIRST_PAUSE_SECONDS,
        refusals.LONGEST_PAUSE_SECONDS,
    ],
    "between two looks for claims whose lease has ended": [LEASE_SECONDS / 3],
    "between two looks for jobs that nobody announced": [conf.Options().poll_seconds],
    "before recovery begins, after an outage and after a start": [recovery_patience()],
}
OF_AN_EFFECT = {
    "waiting for one that is under way elsewhere": [effects.WAIT_SECONDS],
    "being under way, if no job has begun it": [recorded_effects.LONE_SECONDS],
    "trying to record how it has ended, while the database is away": [effects.RECORD_SECONDS],
    "being kept": [recorded_effects.KEPT_SECONDS],
}
OF_A_MESSAGE = {
    "its topic, or the name of a header": [conf.MAX_BROKER_NAME_BYTES],
    "its key": [publishing.MAX_KEY_LENGTH],
    "its headers": [publishing.MAX_HEADERS, publishing.MAX_HEADERS_BYTES],
    "connecting to one node of the broker": [broker.CONNECT_SECONDS],
    "waiting for the broker's confirmation": [broker.CONFIRM_SECONDS],
    "between two probes in an outage": [LONGEST_PROBE_PAUSE_SECONDS],
    "keeping the record that it was consumed": [consumed.KEPT_SECONDS / 86_400],
}
OF_CONNECTIONS = {
    "a statement, on the server": [server_limit("statement_timeout")],
    "waiting for a lock, on the server": [server_limit("lock_timeout")],
    "an idle transaction, on the server": [server_limit("idle_in_transaction_session_timeout")],
    "an answer, before the connection is given up": [database.ROUND_LIMIT_SECONDS * connection.ANSWER_FACTOR],
    "connecting, to all hosts together": [connection.LONGEST_CONNECT_SECONDS],
    "between two attempts to connect": [outages.FIRST_PAUSE_SECONDS, outages.LONGEST_PAUSE_SECONDS],
    "before a silent connection that listens is tested": [listener.CHECK_SECONDS],
}
OF_A_TASK_THAT_HAS_TO_END = {
    "cancelling its statement": [cancelling.CANCEL_SECONDS],
    "seeing by `context.cancelled` that its claim is lost": [job_in_hand.NOTICE_SECONDS],
    "before a task that swallowed its interruption gets another": [interrupter.REPEAT_SECONDS],
    "going on after its `timeout`, before its process is replaced": [GRACE_SECONDS],
    "running after SIGTERM, before it is interrupted": [GRACE_SECONDS],
    "ending, once it is interrupted by a stop": [loop.LAST_WORDS_SECONDS],
    "before a process that has outlasted all this is killed": [hangs.KILL_AFTER_SECONDS],
    "recording what became of its jobs": [supervisor.UPKEEP_PATIENCE_SECONDS],
}
OF_A_CHILD = {
    "its control loop does not turn, though Python runs": [hangs.WEDGED_SECONDS],
    "no sign of life at all, as when C code keeps the interpreter": [hangs.UNRESPONSIVE_SECONDS],
    "going on without its supervisor": [LEASE_SECONDS / 3],
    "before a dead child is replaced": [restarts.FIRST_RESTART_PAUSE_SECONDS, restarts.LONGEST_RESTART_PAUSE_SECONDS],
}


def test_the_limits_are_those_of_the_code():
    said = {what: numbers(value) for what, value, *_ in rows(section(ROOT / "docs/reference.md", "Limits"))}

    of_jobs = OF_A_JOB | OF_A_CLAIM | OF_AN_EFFECT | OF_A_MESSAGE
    assert said == of_jobs | OF_CONNECTIONS | OF_A_TASK_THAT_HAS_TO_END | OF_A_CHILD


def numbers(cell: str) -> list[float]:
    """Return the numbers in *cell*: two of "0.1, 5", one of "1,000"."""
    return [float(number) for number in re.findall(r"[\d.]+", re.sub(r",(?=\d)", "", cell))]
