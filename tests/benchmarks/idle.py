"""
idle: the resource usage of an idle worker.

`statements_per_s` comes from pg_stat_statements; without that extension, `transactions_per_s` is reported instead.
`cpu_percent` is relative to one core. `pss_mb` is the memory of all processes; for this project, the supervisor and one
child are also reported separately.

`20-children` sends ten jobs per second to a worker with 20 idle processes. `statements_per_job` counts all statements,
including the INSERT.
"""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .processes import cpu_seconds, pss_mb
from .server import Databases, has_library
from .systems import Ours, System, Variant

WARM_UP_SECONDS, SECONDS, QUICK_SECONDS = 6.0, 20.0, 8.0
JOBS = 20  # Run before the measurement.
CHILDREN, JOBS_PER_SECOND, START_SECONDS = 20, 10, 120.0

STATEMENTS_SQL = """
SELECT COALESCE(sum(calls), 0)::bigint FROM pg_stat_statements
 WHERE dbid = (SELECT oid FROM pg_database WHERE datname = %s)
"""
TRANSACTIONS_SQL = "SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = %s"


def settings(programs: Path | None) -> dict[str, str]:
    return {"shared_preload_libraries": "pg_stat_statements"} if has_library(programs, "pg_stat_statements") else {}


def cases(options: Options) -> list[Case]:
    seconds = QUICK_SECONDS if options.quick else SECONDS
    found = []
    for system in options.systems:
        if options.wants("idle"):
            found.append(Case(system.name, "idle", partial(_idle, system, seconds)))
        if options.wants("20-children") and isinstance(system, Ours) and not options.quick:
            found.append(Case(system.name, "20-children", partial(_woken, system, seconds)))
    return found


def _idle(system: System, seconds: float) -> Measurements:
    what, count = _counter(system.databases)
    stage = Stage(system, system.idle)
    with stage.workers() as workers:
        stage.drive("paced", JOBS, 20, 0)
        stage.wait_for(JOBS, workers)
        stage.wait_until_finished()
        time.sleep(WARM_UP_SECONDS)
        processes = workers.pids
        began, counted, cpu = time.monotonic(), count(stage.database), cpu_seconds(processes)
        time.sleep(seconds)
        took = time.monotonic() - began
        measurements = {
            f"{what}_per_s": (count(stage.database) - counted) / took,
            "cpu_percent": (cpu_seconds(processes) - cpu) / took * 100,
            "pss_mb": sum(map(pss_mb, processes)),
        }
        if isinstance(system, Ours):
            measurements |= {
                "supervisor_pss_mb": pss_mb(workers.roots[0]),
                "child_pss_mb": pss_mb(workers.descendants[0]),
            }
    stage.check(JOBS)
    return measurements


def _woken(system: System, seconds: float) -> Measurements:
    what, count = _counter(system.databases)
    stage = Stage(system, Variant(CHILDREN, {"flags": ["--concurrency", "1"]}))
    jobs = int(seconds * JOBS_PER_SECOND)
    with stage.workers() as workers:
        deadline = time.monotonic() + START_SECONDS
        while workers.log.count(" is ready") < CHILDREN:
            if workers.any_exited or time.monotonic() > deadline:
                raise BenchmarkError(f"The children did not start:\n{workers.log[-2000:]}")
            time.sleep(0.2)
        stage.drive("paced", JOBS, JOBS_PER_SECOND, 0)
        stage.wait_for(JOBS, workers)
        time.sleep(WARM_UP_SECONDS)
        counted = count(stage.database)
        stage.drive("paced", jobs, JOBS_PER_SECOND, JOBS)
        stage.wait_for(JOBS + jobs, workers)
        time.sleep(0.5)  # Wait for the last outcomes. Polling would add statements.
        counted = count(stage.database) - counted
        stage.wait_until_finished()
    stage.check(JOBS + jobs)
    return {f"{what}_per_job": counted / jobs}


def _counter(databases: Databases) -> tuple[str, Callable[[str], int]]:
    """Return what the server can count, and a function that reads that count for a database."""
    what, statement = "transactions", TRANSACTIONS_SQL
    if "pg_stat_statements" in databases.value("postgres", "SHOW shared_preload_libraries"):
        databases.value("postgres", "CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        what, statement = "statements", STATEMENTS_SQL
    return what, lambda database: databases.value("postgres", statement, [database])
