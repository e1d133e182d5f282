"""
loads: backlogs of each kind of job on one and three workers, to compare two versions with --revision.

A variant, such as `ordered-short-3`, names the kind of job, its length and the number of workers, which have four slots
each. A job makes a query, and sleeps for 20 ms (`short`) or 200 ms (`long`). Twelve `ordered` or `limited` jobs may run
at a time. `celery` is an unchanged Celery task. The workers have run a trickle of the same jobs before.
"""

import time
from functools import partial
from itertools import product

from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .processes import Workers
from .systems import System, Variant, bridge_of

SHAPES = {"plain": "orm-sleep", "ordered": "orm-sleep-ordered", "limited": "orm-sleep-limited", "celery": "orm-sleep"}
LENGTHS = {"short": 0.02, "long": 0.2}
SLOTS = 4
BACKLOG_SECONDS = 2  # If all slots only slept.
WARM_UP = 20
STARTUP_SECONDS = 120
CLAIMS_SQL = "SELECT avg((claim_version + 1) / 2)::float8 FROM django_pgqueue_job"  # A release raises the version too.
CHILDREN_SQL = "SELECT count(*) FROM pg_stat_activity WHERE datname = %s AND application_name ^@ 'pgqueue child'"


def cases(options: Options) -> list[Case]:
    found = []
    for kind, (length, seconds), copies, ours in product(SHAPES, LENGTHS.items(), (1, 3), options.ours):
        system = bridge_of(ours) if kind == "celery" else ours
        layout = system.with_slots(SLOTS)
        variant = Variant(layout.processes, {**layout.options, "sleep_seconds": seconds}, SHAPES[kind])
        jobs = options.jobs or round(BACKLOG_SECONDS * SLOTS * copies / seconds)
        found.append(Case(ours.name, f"{kind}-{length}-{copies}", partial(_run, system, variant, copies, jobs)))
    return [case for case in found if options.wants(case.variant)]


def _run(system: System, variant: Variant, copies: int, jobs: int) -> Measurements:
    stage = Stage(system, variant)
    with stage.workers(copies=copies) as workers:
        _wait_for_children(stage, workers, copies * variant.processes)
        stage.drive("paced", WARM_UP, 40, jobs)
        stage.wait_until_finished()
        stage.drive("bulk", jobs)
        stage.wait_for(2 * (WARM_UP + jobs), workers, pause=0.05)  # Each job records its start and its end.
        stage.wait_until_finished()
    claims = system.databases.value(stage.database, CLAIMS_SQL)
    stage.check(WARM_UP + jobs)
    times = stage.records.timestamps()
    nanoseconds = max(times.values()) - min(times[number] for number in range(jobs))
    return {"jobs_per_s": jobs * 1e9 / nanoseconds, "claims_per_job": claims}


def _wait_for_children(stage: Stage, workers: Workers, count: int) -> None:
    deadline = time.monotonic() + STARTUP_SECONDS
    while stage.system.databases.value("postgres", CHILDREN_SQL, [stage.database]) < count:
        if workers.any_exited or time.monotonic() > deadline:
            raise BenchmarkError(f"The workers didn't start:\n{workers.log[-2000:]}")
        time.sleep(0.2)
