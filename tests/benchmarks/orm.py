"""
orm: jobs per second for tasks that read and save a row with the ORM.

The variants combine CONN_MAX_AGE of 0 (`default`) or 600 (`kept`), 1 or 4 slots, and sync or async tasks, all with
Django's default logging. `plain-loop` is the upper bound: it calls the same functions without a queue, in the same
number of threads, with persistent connections. `over_loop` is a worker's throughput divided by the loop's.
"""

from functools import partial
from typing import Any

from .bench import Case, Measurements, Options, Stage
from .drain import QUICK, drain
from .systems import Ours, System, Variant

LOOP = "plain-loop"
SHAPES = {"sync": "orm", "async": "orm-async"}
AGES = {"default": 0, "kept": 600}
SLOTS = (1, 4)


def cases(options: Options) -> list[Case]:
    found = []
    for kind, shape in SHAPES.items():
        for slots in SLOTS:
            for system in options.systems:
                jobs = options.jobs or system.orm_jobs // (QUICK if options.quick else 1)
                if system.name == Ours.name:
                    found.append(Case(LOOP, f"{kind}-{slots}", partial(_loop, system, shape, slots, jobs)))
                variant = system.with_slots(slots)
                for name, age in AGES.items():
                    settings = {**variant.options, "conn_max_age": age, "logging": "default"}
                    chosen = Variant(variant.processes, settings, shape)
                    found.append(Case(system.name, f"{kind}-{slots}-{name}", partial(_drain, system, chosen, jobs)))
    return [
        case for case in found if options.wants(case.variant) or (case.system == LOOP and _is_compared(case, options))
    ]


def _is_compared(loop: Case, options: Options) -> bool:
    return any(variant.startswith(loop.variant) for variant in options.variants)


def _drain(system: System, variant: Variant, jobs: int) -> Measurements:
    measurements = drain(
        Stage(system, variant), jobs, pause=0.05
    )  # Poll rarely, because the plain loop isn't polled at all.
    measurements.pop("children_us_per_job", None)
    return measurements


def _loop(system: System, shape: str, slots: int, jobs: int) -> Measurements:
    result = Stage(system, Variant(shape=shape)).drive("loop", jobs, slots)
    return {
        "jobs_per_s": jobs / result["seconds"],
        "jobs": jobs,
        "cpu_us_per_job": result["cpu_seconds"] / jobs * 1e6,
    }


def add_ratios(results: list[dict[str, Any]]) -> None:
    """Add each worker's throughput relative to the plain loop that ran next to it."""
    loops = {result["variant"]: result for result in results if result["system"] == LOOP and "error" not in result}
    for result in results:
        loop = loops.get(result["variant"].rpartition("-")[0])
        if loop is not None and result["system"] != LOOP and "error" not in result:
            result["over_loop"] = round(result["jobs_per_s"] / loop["jobs_per_s"], 3)
