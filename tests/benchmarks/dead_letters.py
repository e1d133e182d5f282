"""
dead-letters: how fast a worker with default settings turns a backlog of failing jobs into dead letters.

The task of `handled` has an ``on_dead_letter`` handler, and that of `plain` has none. Each failure is logged with its
traceback. `jobs_per_s` is timed by the database until the last dead letter, and `seconds` until the last job.
"""

from functools import partial

from .bench import Case, Measurements, Options, Stage
from .paused import WAL_SQL
from .systems import System, Variant

JOBS = 10_000
SHAPES = {"plain": "failing", "handled": "failing-handled"}

SECONDS_SQL = """
SELECT date_part('epoch', max(finished_at) FILTER (WHERE status = 'failed') - min(started_at)),
       date_part('epoch', max(finished_at) - min(started_at))
  FROM django_pgqueue_job
"""


def cases(options: Options) -> list[Case]:
    system = options.ours[0]
    run = partial(_run, system, options.jobs or JOBS)
    return [Case(system.name, name, partial(run, name)) for name in SHAPES if options.wants(name)]


def _run(system: System, jobs: int, name: str) -> Measurements:
    stage = Stage(system, Variant(shape=SHAPES[name]))
    handlers = jobs if name == "handled" else 0
    stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    wal_before = system.databases.value(stage.database, WAL_SQL)
    with stage.workers() as workers:
        stage.wait_for(jobs + handlers, workers, pause=0.05)
        stage.wait_until_finished()
    stage.check(jobs, failing=jobs - handlers)  # Only the handlers are done.
    wal = system.databases.value(stage.database, WAL_SQL) - wal_before
    with system.databases.connect(stage.database) as connection:
        failing_seconds, seconds = connection.execute(SECONDS_SQL).fetchone()
    return {"jobs_per_s": jobs / failing_seconds, "seconds": seconds, "wal_bytes_per_job": wal / jobs, "jobs": jobs}
