"""
lanes: the throughput of one ordered key, and the cost of blocked jobs to other jobs.

`in-order` runs the jobs of one order key sequentially. Each needs a commit, so `over_commits` divides the throughput by
that of single-row commits in pgbench.

`pinned` is the same while vacuum can't remove dead rows. `last_over_first` is the throughput of the last tenth of the
jobs divided by that of the first. The machine's speed varies more than this ratio, so the first tenth is measured at
the same time, in a second database.

`claim_1_ms` and `claim_100_ms` time claims of jobs without a key: `beside-parked` with 100,000 blocked jobs of one key
in the table, `beside-none` without them. `over_none` is the smaller of the two speed ratios.
"""

import os
import signal
import time
from functools import partial
from typing import Any

from .backlog import CLAIMS, LIMITS
from .bench import SCRIPTS, Case, Measurements, Options, Stage
from .horizon import pinned_horizon, rates
from .systems import Ours, System, Variant

IN_ORDER = Variant(1, {"flags": ["--concurrency", "4"]}, "in-order")
JOBS, BLOCKED, WAITING = 10_000, 100_000, 10_000
QUICK = 10


def cases(options: Options) -> list[Case]:
    ours = next(system for system in options.systems if isinstance(system, Ours))
    part = QUICK if options.quick else 1
    jobs = options.jobs or JOBS // part
    found = [
        Case(ours.name, "in-order", partial(_drain, ours, jobs)),
        Case(ours.name, "pinned", partial(_last_beside_first, ours, jobs)),
        Case(ours.name, "beside-none", partial(_claims, ours, 0)),
        Case(ours.name, "beside-parked", partial(_claims, ours, BLOCKED // part)),
    ]
    if options.pgbench:
        found.insert(0, Case("pgbench", "in-order", partial(_commits, options, jobs)))
    return [case for case in found if options.wants(case.variant)]


def add_ratios(results: list[dict[str, Any]]) -> None:
    found = {(result["system"], result["variant"]): result for result in results if "error" not in result}
    commits = found.get(("pgbench", "in-order"))
    if commits and (lane := found.get((Ours.name, "in-order"))):
        lane["over_commits"] = round(lane["jobs_per_s"] / commits["commits_per_s"], 3)
    free, blocked = found.get((Ours.name, "beside-none")), found.get((Ours.name, "beside-parked"))
    if free and blocked:
        blocked["over_none"] = round(
            min(free[f"claim_{limit}_ms"] / blocked[f"claim_{limit}_ms"] for limit in LIMITS), 3
        )


def _commits(options: Options, jobs: int) -> Measurements:
    database = options.reference_database()
    rate, _ = options.pgbench_on(database).run(SCRIPTS / "insert.sql", 1, "-t", str(jobs))
    return {"commits_per_s": rate}


def _drain(system: System, jobs: int) -> Measurements:
    stage = _filled(Stage(system, IN_ORDER), jobs)
    with stage.workers() as workers:
        stage.wait_for(jobs, workers, pause=0.05)
        stage.wait_until_finished()
    return {"jobs_per_s": rates(_starts(stage, jobs)[jobs // 50 :])[0]["jobs_per_s"]}


def _last_beside_first(system: System, jobs: int) -> Measurements:
    databases = system.databases
    old = _filled(Stage(system, IN_ORDER), jobs)
    new = _filled(Stage(system, IN_ORDER, databases.fresh("second_lane", system.install)), jobs)
    with (
        pinned_horizon(databases, old.database, True),
        pinned_horizon(databases, new.database, True),
        old.workers() as old_workers,
    ):
        old.wait_for(jobs - jobs // 10, old_workers, pause=0.05)
        os.killpg(old_workers.roots[0], signal.SIGSTOP)
        with new.workers() as new_workers:
            new.wait_for(jobs // 100, new_workers)
            os.killpg(old_workers.roots[0], signal.SIGCONT)
            since = time.monotonic_ns()
            old.wait_for(jobs, old_workers, pause=0.05)
            old.wait_until_finished()
    last = [timestamp for timestamp in _starts(old, jobs) if timestamp >= since]
    first = [timestamp for _, timestamp in new.records.read() if since <= timestamp <= last[-1]]
    return {"last_over_first": len(last) / len(first)}


def _filled(stage: Stage, jobs: int) -> Stage:
    stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    return stage


def _starts(stage: Stage, jobs: int) -> list[int]:
    """Return each job's start time. Raise unless all jobs ran once, in order."""
    stage.check(jobs)
    numbers = [number for number, _ in stage.records.read()]
    assert numbers == sorted(numbers), "The jobs did not run in order."
    return [timestamp for _, timestamp in stage.records.read()]


def _claims(system: System, blocked: int) -> Measurements:
    stage = Stage(system, Variant(shape="in-order"))
    if blocked:
        stage.drive("bulk", blocked)
    free = Stage(system, Variant(), stage.database)
    free.drive("bulk", WAITING)
    free.analyze_and_checkpoint()
    measurements = free.drive("claims", CLAIMS, *LIMITS)
    return {name: value for name, value in measurements.items() if name.startswith("claim")}
