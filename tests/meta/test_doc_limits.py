"""The values in docs/reference/limits.md match the constants in the code."""

import re

from django_pgqueue import effects
from django_pgqueue.admin import jobs as admin_jobs
from django_pgqueue.admin.effects import MAX_ANSWERED
from django_pgqueue.core import backoff, conf, context, errors, history, keys, outcomes, serialization, task_options
from django_pgqueue.db import backlog, base, claim, connection, consumed_messages, finalize, paused_tasks, reconnect
from django_pgqueue.db import effects as recorded_effects
from django_pgqueue.db.dependencies import enqueue as dependencies
from django_pgqueue.db.dependencies import reports
from django_pgqueue.db.limits import blocked_jobs
from django_pgqueue.db.paused_queues import MAX_PROBE_INTERVAL_SECONDS
from django_pgqueue.execution import connection_limit, logs, progress, query_cancel
from django_pgqueue.management.commands.runworker import GRACE_SECONDS, RELOAD_GRACE_SECONDS
from django_pgqueue.messaging import broker, publishing
from django_pgqueue.migrations import _locking
from django_pgqueue.models import calls, search, slices
from django_pgqueue.worker import quarantine
from django_pgqueue.worker.child import imports, in_flight, lifecycle
from django_pgqueue.worker.claiming import prefetch
from django_pgqueue.worker.ipc import fork_server
from django_pgqueue.worker.maintenance import pause_watcher
from django_pgqueue.worker.slots import job, monitor
from django_pgqueue.worker.slots.stopping import interrupter, programs
from django_pgqueue.worker.supervisor import hangs, restarts, supervisor
from tests.support.documents import DOCS, rows

LEASE_SECONDS = conf.Options().lease_seconds


def server_limit(name: str) -> float:
    """Return the value, in seconds, that worker sessions use for the PostgreSQL setting *name*."""
    [(number, unit)] = re.findall(rf"SET {name} = '(\d+)(m?s)'", base.SESSION_SQL)
    return int(number) / {"s": 1, "ms": 1_000}[unit]


def recovery_delay() -> float:
    session = connection.Session("default", "maintenance", LEASE_SECONDS / 6)
    return session.max_reconnect_seconds(LEASE_SECONDS / 3)


JOBS = {
    "Arguments, result or metadata (`MAX_JSON_BYTES`)": [serialization.MAX_JSON_BYTES],
    "JSON nesting": [serialization.MAX_DEPTH],
    "Queue name": [conf.MAX_QUEUE_NAME_LENGTH],
    "Job, order, limit or effect key": [conf.MAX_JOB_KEY_LENGTH],
    "`max_running`": [keys.UNLIMITED - 1],
    "`rate_limit`": [keys.MAX_RATE],
    "Period of a `rate_limit`": [keys.MAX_PERIOD_DAYS],
    "Earlier attempts that a worker reads with a claim": [claim.RECENT_ATTEMPTS],
    "Waiting jobs that are checked for failed dependencies": [reports.SAMPLE_ROWS],
    "Dependencies of a job": [task_options.MAX_DEPENDENCIES],
    "Jobs times dependencies in one `enqueue_many()`": [dependencies.MAX_ROWS],
    "Task path": [conf.MAX_TASK_PATH_LENGTH],
    "Stored error message": [errors.MAX_MESSAGE_CHARS],
    "Stored traceback": [errors.MAX_TRACEBACK_CHARS],
    "Captured log of an attempt": [logs.MAX_LOG_BYTES, logs.MAX_LOG_LINE_CHARS],
    "Progress message": [context.MAX_PROGRESS_MESSAGE_CHARS],
    "Interval between writes of progress": [progress.INTERVAL_SECONDS],
    "Entries in a job's history": [history.MAX_HISTORY_ENTRIES],
    "Attempts refunded for shutdowns or database faults": [finalize.MAX_REFUNDS],
    "Jobs that a child prefetches while any task is paused": [prefetch.MAX_BUFFERED_WHILE_POSTPONING],
    "Wait for a database connection": [connection_limit.WAIT_SECONDS],
    "Snoozes before the job fails": [outcomes.MAX_SNOOZES],
    "Retry delay": [backoff.MAX_DELAY_SECONDS / 86_400],
}
CLAIMS = {
    "Lease": [LEASE_SECONDS],
    "Heartbeat interval": [LEASE_SECONDS / 3],
    "Release of a prefetched job that has no slot": [in_flight.STALE_SECONDS],
    "Postponement of a paused task's job": [paused_tasks.POSTPONE_SECONDS],
    "Retry of an unknown task": [
        backoff.UNKNOWN_TASK_DELAY_SECONDS,
        backoff.MAX_UNKNOWN_TASK_DELAY_SECONDS,
    ],
    "Retry of a rejected write": [
        quarantine.FIRST_PAUSE_SECONDS,
        quarantine.LONGEST_PAUSE_SECONDS,
    ],
    "Recovery interval": [LEASE_SECONDS / 3],
    "Polling interval": [conf.Options().poll_seconds],
    "Time to notice a pause or a drain": [pause_watcher.POLL_INTERVAL_SECONDS],
    "Recovery delay after startup or an outage": [recovery_delay()],
}
EFFECTS = {
    "Wait for an effect in progress elsewhere, before the job snoozes": [effects.WAIT_SECONDS],
    "Duration of an effect outside a job, before its outcome is unknown": [recorded_effects.STANDALONE_TIMEOUT_SECONDS],
    "Retries to record an outcome, before it is unknown": [effects.RECORD_SECONDS],
    "Retention of an effect, from its start": [recorded_effects.KEPT_SECONDS / 86_400],
}
MESSAGES = {
    "Topic or header name": [conf.MAX_BROKER_NAME_BYTES],
    "Message key": [publishing.MAX_KEY_LENGTH],
    "Headers": [publishing.MAX_HEADERS, publishing.MAX_HEADERS_BYTES],
    "Connecting to a broker node": [broker.CONNECT_SECONDS],
    "Broker confirmation": [broker.CONFIRM_SECONDS],
    "Probe interval during an outage": [MAX_PROBE_INTERVAL_SECONDS],
    "Retention of a consumed message ID": [consumed_messages.KEPT_SECONDS / 86_400],
}
CONNECTIONS = {
    "`statement_timeout`": [server_limit("statement_timeout")],
    "`lock_timeout`": [server_limit("lock_timeout")],
    "`idle_in_transaction_session_timeout`": [server_limit("idle_in_transaction_session_timeout")],
    "Wait for a response": [base.STATEMENT_TIMEOUT_SECONDS * connection.RESPONSE_TIMEOUT_FACTOR],
    "Connecting, across all hosts": [connection.MAX_CONNECT_SECONDS],
    "Reconnection delay": [reconnect.FIRST_PAUSE_SECONDS, reconnect.LONGEST_PAUSE_SECONDS],
}
INTERRUPTIONS = {
    "Cancelling the task's query": [query_cancel.CANCEL_SECONDS],
    "Time to notice a lost claim through `context.cancelled`": [job.NOTICE_SECONDS],
    "Before an ignored interruption is repeated, once": [interrupter.REPEAT_SECONDS],
    "From SIGTERM to SIGKILL for the task's subprocess": [programs.TERMINATE_SECONDS],
    "Overrunning `timeout` before the child is replaced (`--grace`)": [GRACE_SECONDS],
    "Running after SIGTERM (`--grace`)": [GRACE_SECONDS],
    "Running after a code change (`--reload`)": [RELOAD_GRACE_SECONDS],
    "Cleanup after a shutdown interruption": [lifecycle.INTERRUPT_GRACE_SECONDS],
    "From the end of the grace period until the child is killed": [hangs.KILL_AFTER_SECONDS],
    "Recording the outcomes of a killed child's jobs": [supervisor.MAINTENANCE_STOP_SECONDS],
}
CHILD_PROCESSES = {
    "Stalled control loop before the child is killed": [hangs.LOOP_STALLED_SECONDS],
    "Blocked interpreter before the child is killed": [hangs.UNRESPONSIVE_SECONDS],
    "Blocked event loop before the child is replaced": [monitor.MAX_BLOCKED_SECONDS],
    "Running without a supervisor": [LEASE_SECONDS / 3],
    "Restart delay": [restarts.FIRST_RESTART_PAUSE_SECONDS, restarts.LONGEST_RESTART_PAUSE_SECONDS],
    "Importing the project for `--preload`": [fork_server.LOAD_SECONDS],
    "Importing the `tasks` modules before jobs start anyway": [imports.IMPORT_SECONDS],
    "Importing the URLs and template libraries before a warning": [imports.SLOW_SECONDS],
    "Alerts about a crash before the next child claims jobs": [lifecycle.ALERT_SECONDS],
}
MIGRATIONS = {
    "Short request for a table lock": [_locking.SHORT_TRY_SECONDS],
    "Long request for a table lock": [_locking.LONG_TRY_SECONDS],
    "Wait for a table lock, or for a transaction during an index build": [_locking.MAX_WAIT_SECONDS],
}
ADMIN = {
    "Length of a search": [search.MAX_SEARCH_CHARS],
    "Jobs that an admin search reads before it offers the rest": [slices.SLICE_ROWS],
    "Stored size of arguments or metadata that lists show and searches read": [calls.PREVIEW_BYTES],
    "Matches of a text search that one admin action can change": [admin_jobs.MAX_CHANGED_MATCHES],
    "Concurrency groups that the page examines before it takes a sample": [blocked_jobs.LISTED_GROUPS],
    "Jobs in each of the seven samples for the backlog by task": [backlog.SAMPLED_JOBS],
    "Effects that one admin action answers": [MAX_ANSWERED],
}


def test_documented_limits_match_the_code():
    text = "\n".join((DOCS / "reference" / page).read_text() for page in ("limits.md", "interruptions.md"))
    documented = {label: numbers(value) for label, value in rows(text)}

    sections = (JOBS, CLAIMS, EFFECTS, MESSAGES, CONNECTIONS, INTERRUPTIONS, CHILD_PROCESSES, MIGRATIONS, ADMIN)
    assert documented == {label: values for section in sections for label, values in section.items()}


def numbers(cell: str) -> list[float]:
    """Return the numbers in *cell*, ignoring thousands separators."""
    return [float(number) for number in re.findall(r"[\d.]+", re.sub(r",(?=\d)", "", cell))]
