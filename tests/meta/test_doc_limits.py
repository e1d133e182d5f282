"""The limits in docs/reference.md are those of the code."""

import re

from django.core.management import load_command_class

from django_pgqueue import effects
from django_pgqueue.core import backoff, conf, errors, keys, outcomes, serialization
from django_pgqueue.db import base, connection, consumed_messages, finalize, reconnect
from django_pgqueue.db import effects as recorded_effects
from django_pgqueue.db.outages import MAX_PROBE_INTERVAL_SECONDS
from django_pgqueue.execution import connection_limit, query_cancel
from django_pgqueue.messaging import broker, publishing
from django_pgqueue.worker import quarantine
from django_pgqueue.worker.child import in_flight, loop
from django_pgqueue.worker.slots import interrupter, job
from django_pgqueue.worker.supervisor import hangs, listener, restarts, supervisor
from tests.support.documents import ROOT, rows, section

LEASE_SECONDS = conf.Options().lease_seconds
GRACE_SECONDS = load_command_class("django_pgqueue", "runworker").create_parser("", "").get_default("grace")


def server_limit(name: str) -> float:
    """Return the seconds to which a worker's session sets the limit *name* of the server."""
    [(number, unit)] = re.findall(rf"SET {name} = '(\d+)(m?s)'", base.SESSION_SQL)
    return int(number) / {"s": 1, "ms": 1_000}[unit]


def recovery_patience() -> float:
    session = connection.Session("default", "upkeep", LEASE_SECONDS / 6)
    return session.max_reconnect_seconds(LEASE_SECONDS / 3)


OF_A_JOB = {
    "arguments, or a result": [serialization.MAX_JSON_BYTES],
    "nesting of arguments and results": [serialization.MAX_DEPTH],
    "a queue name": [conf.MAX_QUEUE_NAME_LENGTH],
    "a job key, and each other key": [conf.MAX_JOB_KEY_LENGTH],
    "`max_running`": [keys.UNLIMITED - 1],
    "`rate_limit`": [keys.MAX_RATE],
    "a task's dotted path": [conf.MAX_TASK_PATH_LENGTH],
    "a stored error message": [errors.MAX_MESSAGE_CHARS],
    "a stored traceback": [errors.MAX_TRACEBACK_CHARS],
    "attempts refunded because a worker stopped, or for a database fault": [finalize.MAX_REFUNDS],
    "waiting for a database connection": [connection_limit.WAIT_SECONDS],
    "snoozes; the next one makes it a dead letter": [outcomes.MAX_SNOOZES],
    "a delay before the next attempt": [backoff.MAX_DELAY_SECONDS / 86_400],
}
OF_A_CLAIM = {
    "a lease without renewal": [LEASE_SECONDS],
    "between two renewals": [LEASE_SECONDS / 3],
    "a claimed job that finds no free slot, before it goes back": [in_flight.STALE_SECONDS],
    "before a job is tried again whose task the worker does not know": [
        backoff.UNKNOWN_TASK_DELAY_SECONDS,
        backoff.MAX_UNKNOWN_TASK_DELAY_SECONDS,
    ],
    "before a job is tried again whose row the database refuses to write": [
        quarantine.FIRST_PAUSE_SECONDS,
        quarantine.LONGEST_PAUSE_SECONDS,
    ],
    "between two looks for claims whose lease has ended": [LEASE_SECONDS / 3],
    "between two looks for jobs that nobody announced": [conf.Options().poll_seconds],
    "before recovery begins, after an outage and after a start": [recovery_patience()],
}
OF_AN_EFFECT = {
    "waiting for one that is under way elsewhere": [effects.WAIT_SECONDS],
    "being under way, if no job has begun it": [recorded_effects.STANDALONE_TIMEOUT_SECONDS],
    "trying to record how it has ended, while the database is away": [effects.RECORD_SECONDS],
    "being kept": [recorded_effects.KEPT_SECONDS],
}
OF_A_MESSAGE = {
    "its topic, or the name of a header": [conf.MAX_BROKER_NAME_BYTES],
    "its key": [publishing.MAX_KEY_LENGTH],
    "its headers": [publishing.MAX_HEADERS, publishing.MAX_HEADERS_BYTES],
    "connecting to one node of the broker": [broker.CONNECT_SECONDS],
    "waiting for the broker's confirmation": [broker.CONFIRM_SECONDS],
    "between two probes in an outage": [MAX_PROBE_INTERVAL_SECONDS],
    "keeping the record that it was consumed": [consumed_messages.KEPT_SECONDS / 86_400],
}
OF_CONNECTIONS = {
    "a statement, on the server": [server_limit("statement_timeout")],
    "waiting for a lock, on the server": [server_limit("lock_timeout")],
    "an idle transaction, on the server": [server_limit("idle_in_transaction_session_timeout")],
    "an answer, before the connection is given up": [
        base.STATEMENT_TIMEOUT_SECONDS * connection.RESPONSE_TIMEOUT_FACTOR
    ],
    "connecting, to all hosts together": [connection.MAX_CONNECT_SECONDS],
    "between two attempts to connect": [reconnect.FIRST_PAUSE_SECONDS, reconnect.LONGEST_PAUSE_SECONDS],
    "before a silent connection that listens is tested": [listener.CHECK_SECONDS],
}
OF_A_TASK_THAT_HAS_TO_END = {
    "cancelling its statement": [query_cancel.CANCEL_SECONDS],
    "seeing by `context.cancelled` that its claim is lost": [job.NOTICE_SECONDS],
    "before a task that swallowed its interruption gets another": [interrupter.REPEAT_SECONDS],
    "going on after its `timeout`, before its process is replaced": [GRACE_SECONDS],
    "running after SIGTERM, before it is interrupted": [GRACE_SECONDS],
    "ending, once it is interrupted by a stop": [loop.INTERRUPT_GRACE_SECONDS],
    "before a process that has outlasted all this is killed": [hangs.KILL_AFTER_SECONDS],
    "recording what became of its jobs": [supervisor.MAINTENANCE_STOP_SECONDS],
}
OF_A_CHILD = {
    "its control loop does not turn, though Python runs": [hangs.LOOP_STALLED_SECONDS],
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
