"""
lanes: jobs with one key, in order, and what parked jobs cost the others.

`in-order` is one lane whose jobs run one after the other, `pinned` the same while vacuum can remove nothing:
`last_over_first` is the rate of the last tenth of the jobs over that of the first. The machine's speed changes
more than that, so the first tenth is that of a second lane in another database, which runs at the same time. pgbench
inserts and commits single rows, and `over_commits` is a lane's rate over that:
each of its jobs needs a commit.

`claim_1_ms` and `claim_100_ms` are the claims of jobs without a key, `beside-parked` with 100,000 blocked jobs of one
key in the same table, `beside-none` without them, and `over_none` is the smaller of the two ratios of their speeds.
"""

import os
import signal
import time
from functools import partial
from typing import Any

from .backlog import CLAIMS, LIMITS
from .bench import SCRIPTS, Case, Figures, Options, Stage
from .horizon import pinned_horizon, rates
from .systems import Ours, System, Variant

IN_ORDER = Variant(1, {"flags": ["--concurrency", "4"]}, "in-order")
JOBS, PARKED, WAITING = 10_000, 100_000, 10_000
QUICK = 10


def cases(options: Options) -> list[Case]:
    ours = next(system for system in options.systems if isinstance(system, Ours))
    part = QUICK if options.quick else 1
    jobs = options.jobs or JOBS // part
    found = [
        Case(ours.name, "in-order", partial(_drain, ours, jobs)),
        Case(ours.name, "pinned", partial(_last_beside_first, ours, jobs)),
        Case(ours.name, "beside-none", partial(_claims, ours, 0)),
        Case(ours.name, "beside-parked", partial(_claims, ours, PARKED // part)),
    ]
    if options.pgbench:
        found.insert(0, Case("pgbench", "in-order", partial(_commits, options, jobs)))
    return [case for case in found if options.wants(case.variant)]


def add_ratios(results: list[dict[str, Any]]) -> None:
    found = {(result["system"], result["variant"]): result for result in results if "error" not in result}
    commits = found.get(("pgbench", "in-order"))
    if commits and (lane := found.get((Ours.name, "in-order"))):
        lane["over_commits"] = round(lane["jobs_per_s"] / commits["commits_per_s"], 3)
    free, parked = found.get((Ours.name, "beside-none")), found.get((Ours.name, "beside-parked"))
    if free and parked:
        parked["over_none"] = round(min(free[f"claim_{limit}_ms"] / parked[f"claim_{limit}_ms"] for limit in LIMITS), 3)


def _commits(options: Options, jobs: int) -> Figures:
    database = options.reference_database()
    rate, _ = options.pgbench_on(database).run(SCRIPTS / "insert.sql", 1, "-t", str(jobs))
    return {"commits_per_s": rate}


def _drain(system: System, jobs: int) -> Figures:
    stage = _filled(Stage(system, IN_ORDER), jobs)
    with stage.workers() as workers:
        stage.wait_for(jobs, workers, pause=0.05)
        stage.wait_until_none_waits()
    return {"jobs_per_s": rates(_starts(stage, jobs)[jobs // 50 :])[0]["jobs_per_s"]}


def _last_beside_first(system: System, jobs: int) -> Figures:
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
            old.wait_until_none_waits()
    last = [moment for moment in _starts(old, jobs) if moment >= since]
    first = [moment for _, moment in new.records.read() if since <= moment <= last[-1]]
    return {"last_over_first": len(last) / len(first)}


def _filled(stage: Stage, jobs: int) -> Stage:
    stage.drive("bulk", jobs)
    stage.settle_down()
    return stage


def _starts(stage: Stage, jobs: int) -> list[int]:
    """Return when each job began. Raises unless they ran once each, in order."""
    stage.check(jobs)
    numbers = [number for number, _ in stage.records.read()]
    assert numbers == sorted(numbers), "The jobs did not run in order."
    return [moment for _, moment in stage.records.read()]


def _claims(system: System, parked: int) -> Figures:
    stage = Stage(system, Variant(shape="in-order"))
    if parked:
        stage.drive("bulk", parked)
    free = Stage(system, Variant(), stage.database)
    free.drive("bulk", WAITING)
    free.settle_down()
    figures = free.drive("claims", CLAIMS, *LIMITS)
    return {name: value for name, value in figures.items() if name.startswith("claim")}
