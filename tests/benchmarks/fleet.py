"""
fleet: what 5 and 50 idle workers with 100 schedules cost the database, as counted by pg_stat_statements.

`claims_per_delayed_job` counts claim statements above the idle load while 50 delayed jobs become due, five per second.
`rows_per_restart` counts the rows of schedule declarations that all workers read when one of them is replaced.
"""

import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from . import idle
from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .processes import running
from .systems import System, Variant

SIZES = (5, 50)
JOBS, SECONDS, SETTLE_SECONDS, TIMEOUT_SECONDS = 50, 10.0, 5.0, 300.0

COUNT_SQL = """
SELECT COALESCE(sum({}), 0)::bigint FROM pg_stat_statements
 WHERE dbid = (SELECT oid FROM pg_database WHERE datname = %s) AND query ~ %s
"""
CLAIMS, DECLARATIONS = "claimed_at =", "AS definition ON"  # Patterns that identify the statements.
ENQUEUE_SQL = """
SELECT count(pgqueue_enqueue('tests.benchmarks.project.tasks.scheduled', run_after => now() + n * %s * interval '1 s'))
  FROM generate_series(1, %s) AS n
"""
DECLARED_SQL = "SELECT count(*) FROM django_pgqueue_declaration"
DONE_SQL = "SELECT count(*) FROM django_pgqueue_job WHERE status = 'done'"
LATE_SQL = "SELECT 1000 * EXTRACT(EPOCH FROM max(started_at - available_at))::float8 FROM django_pgqueue_job"
CONNECTIONS_SQL = "SELECT count(*) FROM pg_stat_activity WHERE datname = %s AND backend_type = 'client backend'"


def settings(programs: Path | None) -> dict[str, str]:
    return {**idle.settings(programs), "max_connections": "400"}


def cases(options: Options) -> list[Case]:
    return [
        Case(system.name, f"{size}-workers", partial(_measure, system, size))
        for system in options.ours
        for size in (SIZES[:1] if options.quick else SIZES)
        if options.wants(f"{size}-workers")
    ]


def _measure(system: System, size: int) -> Measurements:
    stage = Stage(system, Variant(1, {"schedules": 100}))
    value, database = system.databases.value, stage.database
    value("postgres", "CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
    environment = system.environment(database, stage.variant, BENCH_RECORDS=str(stage.records.folder.absolute()))

    def workers(count: int, name: str):
        command = [sys.executable, "-m", "django", "runworker"]
        return running([command] * count, environment, stage.folder / f"{name}.log")

    def count(pattern: str, column: str = "calls") -> int:
        return value("postgres", COUNT_SQL.format(column), [database, pattern])

    def settle(declarations: int) -> None:
        _wait_until(lambda: value(database, DECLARED_SQL) == declarations)
        time.sleep(SETTLE_SECONDS)

    with workers(size - 1, "fleet"):
        with workers(1, "old"):
            settle(size)
            statements, claims = count(""), count(CLAIMS)
            time.sleep(SECONDS)
            idle_statements, idle_claims = count("") - statements, count(CLAIMS) - claims
            connections = value("postgres", CONNECTIONS_SQL, [database])
            claims = count(CLAIMS)
            value(database, ENQUEUE_SQL, [SECONDS / JOBS, JOBS])
            time.sleep(SECONDS)
            _wait_until(lambda: value(database, DONE_SQL) == JOBS)
            claims = count(CLAIMS) - claims - idle_claims
            rows = count(DECLARATIONS, "rows")
        time.sleep(SETTLE_SECONDS)
        remaining = value(database, DECLARED_SQL)
        with workers(1, "new"):
            settle(remaining + 1)
            rows = count(DECLARATIONS, "rows") - rows
    return {
        "connections_per_worker": connections / size,
        "statements_per_worker_per_s": idle_statements / SECONDS / size,
        "claims_per_delayed_job": claims / JOBS,
        "latest_start_ms": value(database, LATE_SQL),
        "rows_per_restart": rows,
    }


def _wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise BenchmarkError("The workers did not start, or did not finish their jobs.")
        time.sleep(0.2)
