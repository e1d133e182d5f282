"""
paused: how fast a worker with default settings postpones the backlog of a paused task, and how fast it is resumed.

The task of `limited` has ``max_running=4``, and that of `plain` has no limit.
"""

import time
from functools import partial

from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .systems import System, Variant

JOBS = {"plain": 10_000, "limited": 500}
TIMEOUT_SECONDS = 500  # After ten minutes, the first jobs would be due again.

POSTPONED_SQL = """
SELECT count(*), date_part('epoch', max(claimed_at) - min(claimed_at))
  FROM django_pgqueue_job
 WHERE available_at > now() + interval '1 minute'
"""
WAL_SQL = "SELECT (pg_current_wal_lsn() - '0/0')::float8"


def cases(options: Options) -> list[Case]:
    return [
        Case(system.name, shape, partial(_run, system, shape, options.jobs or jobs))
        for system in options.ours
        for shape, jobs in JOBS.items()
        if options.wants(shape)
    ]


def _run(system: System, shape: str, jobs: int) -> Measurements:
    stage = Stage(system, Variant(shape=shape))
    stage.drive("bulk", jobs)
    stage.drive("pause-task")
    stage.analyze_and_checkpoint()
    wal_before = system.databases.value(stage.database, WAL_SQL)
    seconds = _postpone(stage, jobs)
    wal = system.databases.value(stage.database, WAL_SQL) - wal_before
    resuming = stage.drive("resume-task")["seconds"]
    if remaining := system.databases.value(stage.database, POSTPONED_SQL):
        raise BenchmarkError(f"{remaining} of {jobs} jobs are still postponed.")
    return {"jobs_per_s": jobs / seconds, "wal_bytes_per_job": wal / jobs, "resumed_per_s": jobs / resuming}


def _postpone(stage: Stage, jobs: int) -> float:
    """Run a worker until it has postponed all *jobs*. Return the seconds from its first claim to its last."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    with stage.workers() as workers, stage.system.databases.connect(stage.database) as connection:
        while True:
            postponed, seconds = connection.execute(POSTPONED_SQL).fetchone()
            if postponed == jobs:
                return seconds
            if stage.records.count() or workers.any_exited or time.monotonic() > deadline:
                raise BenchmarkError(f"Only {postponed} of {jobs} jobs were postponed:\n{workers.log[-2000:]}")
            time.sleep(0.5)
