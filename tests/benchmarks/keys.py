"""
keys: the cost of jobs with keys, as the number of waiting jobs grows.

`orm-keys` runs ORM tasks with distinct order keys on four slots. `over_plain` is its throughput divided by that of
`orm-plain`, the same tasks without keys.

The other variants count the rows that PostgreSQL reads per no-op job over the worker's lifetime: with few or many
distinct keys, and for one key with `max_running=4` and no or many future jobs. `over_least` is the ratio within each
pair.
"""

import time
from functools import partial
from typing import Any

from .bench import Case, Measurements, Options, Stage
from .drain import drain
from .systems import System, Variant

FLAGS = {"flags": ["--concurrency", "4"]}
ORM_JOBS, FEW, MANY, DUE = 5_000, 10_000, 100_000, 2_000
QUICK = 10
PAIRS = {"many-keys": "few-keys", "many-future": "no-future"}

SESSIONS_SQL = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
ROWS_SQL = """
SELECT sum(idx_tup_fetch + seq_tup_read)::float8 FROM pg_stat_user_tables WHERE relname LIKE 'django_pgqueue%'
"""


def cases(options: Options) -> list[Case]:
    part = QUICK if options.quick else 1
    runs = {
        "orm-plain": partial(_orm, "orm", ORM_JOBS // part),
        "orm-keys": partial(_orm, "orm-keys", ORM_JOBS // part),
        "few-keys": partial(_rows, "keys", FEW // part, 0),
        "many-keys": partial(_rows, "keys", MANY // part, 0),
        "no-future": partial(_rows, "limited", DUE // part, 0),
        "many-future": partial(_rows, "limited", DUE // part, MANY // part),
    }
    return [
        Case(system.name, name, partial(run, system))
        for system in options.ours
        for name, run in runs.items()
        if options.wants(name)
    ]


def add_ratios(results: list[dict[str, Any]]) -> None:
    found = {(result["system"], result["variant"]): result for result in results if "error" not in result}
    for (system, variant), result in found.items():
        if variant == "orm-keys" and (plain := found.get((system, "orm-plain"))):
            result["over_plain"] = round(result["jobs_per_s"] / plain["jobs_per_s"], 3)
        if least := found.get((system, PAIRS.get(variant))):
            result["over_least"] = round(result["rows_per_job"] / least["rows_per_job"], 3)


def _orm(shape: str, jobs: int, system: System) -> Measurements:
    measurements = drain(Stage(system, Variant(1, {**FLAGS, "logging": "default"}, shape)), jobs, pause=0.05)
    return {"jobs_per_s": measurements["jobs_per_s"]}


def _rows(shape: str, jobs: int, future: int, system: System) -> Measurements:
    stage = Stage(system, Variant(1, FLAGS, shape))
    if future:
        Stage(system, Variant(shape="limited-later"), stage.database).drive("bulk", future)
    stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    before = rows_read(stage)
    with stage.workers() as workers:
        stage.wait_for(jobs, workers, pause=0.05)
    timestamps = [timestamp for _, timestamp in stage.records.read()]
    return {
        "rows_per_job": (rows_read(stage) - before) / jobs,
        "jobs_per_s": jobs / (max(timestamps) - min(timestamps)) * 1e9,
    }


def rows_read(stage: Stage) -> float:
    """Return the rows read so far. Wait for sessions to exit first, because that flushes their counters."""
    databases = stage.system.databases
    while databases.value(stage.database, SESSIONS_SQL):
        time.sleep(0.05)
    return databases.value(stage.database, ROWS_SQL)
