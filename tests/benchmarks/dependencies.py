"""
dependencies: one job that depends on many no-op jobs.

`callback_ms` is the time from the start of the last dependency to the start of the dependent job. `rows_per_job` are
the rows that PostgreSQL reads over the worker's lifetime. `over_least` compares them for ten times as many
dependencies. `few-plain` runs the same jobs without a dependent.
"""

from functools import partial
from typing import Any

from .bench import Case, Measurements, Options, Stage
from .keys import FEW, FLAGS, MANY, QUICK, rows_read
from .systems import System, Variant


def cases(options: Options) -> list[Case]:
    part = QUICK if options.quick else 1
    runs = {
        "few-plain": partial(_run, FEW // part, None),
        "few": partial(_run, FEW // part, "wait"),
        "few-run": partial(_run, FEW // part, "run"),
        "few-cancel": partial(_run, FEW // part, "cancel"),
        "many": partial(_run, MANY // part, "wait"),
    }
    system = options.ours[0]
    return [Case(system.name, name, partial(run, system)) for name, run in runs.items() if options.wants(name)]


def add_ratios(results: list[dict[str, Any]]) -> None:
    found = {result["variant"]: result for result in results if "error" not in result}
    if "few" in found and "many" in found:
        found["many"]["over_least"] = round(found["many"]["rows_per_job"] / found["few"]["rows_per_job"], 3)


def _run(jobs: int, on_failure: str | None, system: System) -> Measurements:
    stage = Stage(system, Variant(1, FLAGS))
    enqueued = stage.drive("fan-in", jobs, on_failure or "")
    stage.analyze_and_checkpoint()
    before = rows_read(stage)
    with stage.workers() as workers:
        stage.wait_for(jobs + 1, workers, pause=0.05)
        stage.wait_until_finished()
    stage.check(jobs + 1)
    started = dict(stage.records.read())
    callback = started.pop(jobs)
    first, last = min(started.values()), max(started.values())
    return {
        "enqueue_us_per_job": enqueued["seconds"] / jobs * 1e6,
        "jobs_per_s": jobs / (last - first) * 1e9,
        "rows_per_job": (rows_read(stage) - before) / jobs,
        **({"callback_ms": (callback - last) / 1e6} if on_failure else {}),
    }
