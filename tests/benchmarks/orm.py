"""
orm: how many jobs a second a worker runs whose tasks read a row with the ORM and save it.

With Django's default settings, logging included, and with CONN_MAX_AGE at 600; for 1 slot and for 4; as functions and
as coroutines. `plain-loop` calls the same functions without a queue, in as many threads, whose connections stay open:
that is the limit. `over_loop` is a worker's rate over that of the loop with as many slots.
"""

from functools import partial
from typing import Any

from .bench import Case, Figures, Options, Stage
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


def _drain(system: System, variant: Variant, jobs: int) -> Figures:
    figures = drain(Stage(system, variant), jobs, pause=0.05)  # nobody looks on at the plain loop
    figures.pop("below_us_per_job", None)
    return figures


def _loop(system: System, shape: str, slots: int, jobs: int) -> Figures:
    answer = Stage(system, Variant(shape=shape)).drive("loop", jobs, slots)
    return {
        "jobs_per_s": jobs / answer["seconds"],
        "jobs": jobs,
        "cpu_us_per_job": answer["cpu_seconds"] / jobs * 1e6,
    }


def add_ratios(results: list[dict[str, Any]]) -> None:
    """Say for each worker what it comes to of the loop: as ratios of runs that followed each other."""
    loops = {result["variant"]: result for result in results if result["system"] == LOOP and "error" not in result}
    for result in results:
        loop = loops.get(result["variant"].rpartition("-")[0])
        if loop is not None and result["system"] != LOOP and "error" not in result:
            result["over_loop"] = round(result["jobs_per_s"] / loop["jobs_per_s"], 3)
