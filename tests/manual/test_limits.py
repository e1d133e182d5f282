"""The manual's tables of limits and timings match the constants in the code."""

import re

import pytest

from django_pgqueue import effects
from django_pgqueue.admin import job_search
from django_pgqueue.admin.changelist import COUNTED_ROWS
from django_pgqueue.admin.effects import MAX_ANSWERED
from django_pgqueue.contrib.mail import validation
from django_pgqueue.core import (
    backoff,
    bounds,
    conf,
    context,
    errors,
    history,
    keys,
    outcomes,
    serialization,
    task_options,
)
from django_pgqueue.db import base, claim, consumed_messages, finalize
from django_pgqueue.db import effects as recorded_effects
from django_pgqueue.db.client import connection, reconnect
from django_pgqueue.db.controls import paused_tasks
from django_pgqueue.db.controls.paused_queues import MAX_PROBE_INTERVAL_SECONDS
from django_pgqueue.db.dependencies import enqueue as dependencies
from django_pgqueue.db.dependencies import reports
from django_pgqueue.db.limits import blocked_jobs
from django_pgqueue.db.monitoring import backlog, statistics
from django_pgqueue.execution import logs, progress, query_cancel
from django_pgqueue.execution.connections import connection_limit
from django_pgqueue.management.commands.runworker import GRACE_SECONDS, RELOAD_GRACE_SECONDS
from django_pgqueue.messaging import broker, publishing
from django_pgqueue.migrations import _locking
from django_pgqueue.models import calls, search
from django_pgqueue.models.finding import table
from django_pgqueue.worker import quarantine
from django_pgqueue.worker.child import lifecycle
from django_pgqueue.worker.child.startup import imports
from django_pgqueue.worker.claiming import prefetch
from django_pgqueue.worker.ipc import fork_server
from django_pgqueue.worker.maintenance import pause_watcher, recovery
from django_pgqueue.worker.slots import job, monitor
from django_pgqueue.worker.slots.stopping import interrupter, programs
from django_pgqueue.worker.supervisor import hangs, restarts, supervisor
from tests.support.repository.documents import DOCS, rows

LEASE_SECONDS = conf.Options().lease_seconds


def server_limit(name: str) -> float:
    """Return the value, in seconds, that worker sessions use for the PostgreSQL setting *name*."""
    [(number, unit)] = re.findall(rf"SET {name} = '(\d+)(m?s)'", base.SESSION_SQL)
    return int(number) / {"s": 1, "ms": 1_000}[unit]


def recovery_delay() -> float:
    session = connection.Session("default", "maintenance", LEASE_SECONDS / 6)
    return session.max_reconnect_seconds(LEASE_SECONDS / 3)


# The numbers of each table row, in the order of the pages.
VALUES = [
    # Jobs
    [serialization.MAX_JSON_BYTES],
    [serialization.MAX_DEPTH],
    [bounds.MAX_QUEUE_NAME_LENGTH],
    [bounds.MAX_JOB_KEY_LENGTH],
    [keys.UNLIMITED - 1],
    [keys.MAX_RATE],
    [keys.MAX_PERIOD_DAYS],
    [task_options.MAX_DEPENDENCIES],
    [dependencies.MAX_ROWS],
    [bounds.MAX_TASK_PATH_LENGTH],
    [errors.MAX_MESSAGE_CHARS],
    [errors.MAX_TRACEBACK_CHARS],
    [logs.MAX_LOG_BYTES, logs.MAX_LOG_LINE_CHARS],
    [context.MAX_PROGRESS_MESSAGE_CHARS],
    [history.MAX_HISTORY_ENTRIES],
    [finalize.MAX_REFUNDS],
    [claim.RECENT_ATTEMPTS],
    [prefetch.MAX_BUFFERED_WHILE_POSTPONING],
    [connection_limit.WAIT_SECONDS],
    [outcomes.MAX_SNOOZES],
    [backoff.MAX_DELAY_SECONDS / 86_400],
    [validation.MAX_RECIPIENTS, validation.MAX_BYTES / 1e6],
    # Effects
    [effects.WAIT_SECONDS],
    [recorded_effects.STANDALONE_TIMEOUT_SECONDS],
    [effects.RECORD_SECONDS],
    [recorded_effects.KEPT_SECONDS / 86_400],
    # Messages
    [bounds.MAX_BROKER_NAME_BYTES],
    [publishing.MAX_KEY_LENGTH],
    [publishing.MAX_HEADERS, publishing.MAX_HEADERS_BYTES],
    [broker.CONNECT_SECONDS],
    [broker.CONFIRM_SECONDS],
    [consumed_messages.KEPT_SECONDS / 86_400],
    # Admin and commands
    [search.MAX_SEARCH_CHARS],
    [table.SLICE_ROWS],
    [calls.PREVIEW_BYTES],
    [job_search.MAX_CHANGED_MATCHES],
    [blocked_jobs.LISTED_GROUPS],
    [COUNTED_ROWS],
    [backlog.SAMPLED_JOBS],
    [statistics.SEARCHED_DEAD_LETTERS],
    [MAX_ANSWERED],
    [reports.SAMPLE_ROWS],
    # Claims
    [pause_watcher.POLL_INTERVAL_SECONDS],
    [progress.INTERVAL_SECONDS],
    [paused_tasks.POSTPONE_SECONDS],
    [backoff.UNKNOWN_TASK_DELAY_SECONDS, backoff.MAX_UNKNOWN_TASK_DELAY_SECONDS],
    # Worker connections
    [server_limit("statement_timeout")],
    [server_limit("lock_timeout")],
    [server_limit("idle_in_transaction_session_timeout")],
    [base.STATEMENT_TIMEOUT_SECONDS * connection.RESPONSE_TIMEOUT_FACTOR],
    [connection.MAX_CONNECT_SECONDS],
    # Child processes
    [hangs.UNRESPONSIVE_SECONDS],
    [monitor.MAX_BLOCKED_SECONDS],
    [fork_server.LOAD_SECONDS],
    # Migrations
    [_locking.SHORT_TRY_SECONDS],
    [_locking.LONG_TRY_SECONDS],
    [_locking.MAX_WAIT_SECONDS],
    # Leases and recovery
    [LEASE_SECONDS],
    [LEASE_SECONDS / 3],
    [LEASE_SECONDS / 6],
    [recovery.CONFIRM_SECONDS],
    [recovery_delay()],
    [prefetch.STALL_SECONDS, prefetch.MAX_WAIT_SECONDS],
    [quarantine.FIRST_PAUSE_SECONDS, quarantine.LONGEST_PAUSE_SECONDS],
    [reconnect.FIRST_PAUSE_SECONDS, reconnect.LONGEST_PAUSE_SECONDS],
    [hangs.LOOP_STALLED_SECONDS],
    [restarts.FIRST_RESTART_PAUSE_SECONDS, restarts.LONGEST_RESTART_PAUSE_SECONDS],
    [lifecycle.ALERT_SECONDS],
    [query_cancel.CANCEL_SECONDS],
    [hangs.KILL_AFTER_SECONDS],
    [supervisor.MAINTENANCE_STOP_SECONDS],
    # Interruptions
    [job.NOTICE_SECONDS],
    [interrupter.REPEAT_SECONDS],
    [GRACE_SECONDS],
    [hangs.INTERPRETER_SILENT_SECONDS],
    [GRACE_SECONDS],
    [RELOAD_GRACE_SECONDS],
    [lifecycle.INTERRUPT_GRACE_SECONDS],
]


def test_documented_limits_match_the_code():
    pages = "reference/limits.md", "reference/timings.md"
    text = "\n".join((DOCS / page).read_text() for page in pages)

    for (label, value), expected in zip(rows(text), VALUES, strict=True):
        assert numbers(value) == expected, label


@pytest.mark.parametrize(
    ("page", "phrase", "figure", "constant"),
    [
        ("reference/exceptions.md", "to 30 seconds", 30, MAX_PROBE_INTERVAL_SECONDS),
        ("reference/imports.md", "after five seconds", 5, imports.SLOW_SECONDS),
        ("reference/interruptions.md", "SIGKILL a second later", 1, programs.TERMINATE_SECONDS),
        ("reference/api.md", "after [10 seconds]", 10, effects.WAIT_SECONDS),
        ("howto/async.md", "lasts [a minute]", 60, monitor.MAX_BLOCKED_SECONDS),
        ("howto/debugging.md", "within [a second]", 1, RELOAD_GRACE_SECONDS),
        ("howto/idempotency.md", "for [30 days]", 30, recorded_effects.KEPT_SECONDS / 86_400),
        ("howto/outbox.md", "after [30 days]", 30, consumed_messages.KEPT_SECONDS / 86_400),
        ("howto/rename-a-task.md", "up to [ten minutes]", 10, backoff.MAX_UNKNOWN_TASK_DELAY_SECONDS / 60),
        ("howto/timeouts.md", "[5 seconds]", 5, interrupter.REPEAT_SECONDS),
        ("howto/timeouts.md", "or 2 at a shutdown", 2, lifecycle.INTERRUPT_GRACE_SECONDS),
        ("howto/timeouts.md", "has 5 seconds to return", 5, job.NOTICE_SECONDS),
        ("howto/timeouts.md", "by default [25 seconds]", 25, GRACE_SECONDS),
        ("operations/deployment.md", "within [20 seconds]", 20, LEASE_SECONDS / 3),
        ("reference/rare-cases.md", "at most 50 jobs", 50, prefetch.MAX_BUFFERED_WHILE_POSTPONING),
        ("topics/reliability.md", "within [20 seconds]", 20, LEASE_SECONDS / 3),
    ],
)
def test_figures_in_sentences_match_the_code(page, phrase, figure, constant):
    assert phrase in " ".join((DOCS / page).read_text().split())
    assert constant == figure


def numbers(cell: str) -> list[float]:
    """Return the numbers in *cell*, ignoring thousands separators."""
    return [float(number) for number in re.findall(r"[\d.]+", re.sub(r",(?=\d)", "", cell))]
