"""
enqueue: jobs per second from one client, one per transaction (`single`) or in bulk (`bulk`).

`client_us_per_job` is the client's CPU time. As baselines, pgbench inserts one plain row, or a thousand at a time.
`single-prepared` enables prepared statements in Django's DATABASES, as asyncpg does for pgqueuer by default.
`request` opens a connection for each job, as a view does with Django's default, ``CONN_MAX_AGE = 0``. It covers the
systems that enqueue on Django's connection.
"""

from functools import partial

from .bench import SCRIPTS, BenchmarkError, Case, Measurements, Options, Stage
from .systems import System, Variant

ROWS = 1_000  # Rows per statement in insert_many.sql.
PREPARED = Variant(options={"database": {"server_side_binding": True, "prepare_threshold": 5}})
RECONNECTING = Variant(options={"conn_max_age": 0})
REQUESTS = 500
QUICK = 5  # --quick divides the number of jobs by this.


def cases(options: Options) -> list[Case]:
    found = [
        Case(own.name, "single-prepared", partial(_enqueue, own, "single", _count(options, own.single_jobs), PREPARED))
        for own in options.ours
        if options.wants("single-prepared")
    ]
    for name in ("single", "bulk"):
        if not options.wants(name):
            continue
        for system in options.systems:
            jobs = system.single_jobs if name == "single" else system.bulk_jobs
            found.append(Case(system.name, name, partial(_enqueue, system, name, _count(options, jobs))))
        if options.pgbench:
            jobs = _count(options, 5_000 if name == "single" else 100_000)
            found.append(Case("pgbench", name, partial(_insert, options, name, jobs)))
    if options.wants("request"):
        jobs = _count(options, REQUESTS)
        for system in options.systems:
            if system.serves_requests:
                found.append(Case(system.name, "request", partial(_enqueue, system, "request", jobs, RECONNECTING)))
        if options.pgbench:
            found.append(Case("pgbench", "request", partial(_insert, options, "request", jobs)))
    return found


def _count(options: Options, jobs: int) -> int:
    return options.jobs or (jobs // QUICK if options.quick else jobs)


def _enqueue(system: System, mode: str, jobs: int, variant: Variant | None = None) -> Measurements:
    stage = Stage(system, variant or system.idle)
    result = stage.drive(mode, jobs)
    waiting = system.waiting(stage.database)
    if waiting != jobs:
        raise BenchmarkError(f"Enqueued {jobs} jobs but found {waiting}.")
    return {"per_s": jobs / result["seconds"], "client_us_per_job": result["cpu_seconds"] / jobs * 1e6}


def _insert(options: Options, mode: str, jobs: int) -> Measurements:
    database = options.reference_database()
    script, rows = ("insert_many.sql", ROWS) if mode == "bulk" else ("insert.sql", 1)
    times = max(jobs // rows, 1)
    flags = ["--connect"] if mode == "request" else []
    rate, _ = options.pgbench_on(database).run(SCRIPTS / script, 1, "-t", str(times), *flags)
    if (found := options.databases.value(database, "SELECT count(*) FROM job")) != times * rows:
        raise BenchmarkError(f"Inserted {times * rows} rows but found {found}.")
    return {"per_s": rate * rows}
