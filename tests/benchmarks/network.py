"""
network: throughput and round trips per job when a proxy adds 2 ms to each round trip to the database.

`orm-1` and `orm-4` run the tasks of `orm` with default settings on one and four slots; the task itself makes two round
trips. `over_loop` compares them with the plain loop behind the same proxy. `in-order` runs the no-op jobs of one order
key, and `enqueue` enqueues one job per transaction. All figures cover the time from the first job to the last.
"""

from functools import partial
from typing import Any

from .bench import Case, Measurements, Options, Stage
from .delay import delayed
from .drain import drain
from .lanes import IN_ORDER
from .orm import LOOP, SLOTS
from .systems import Celery, System, Variant

DELAY_SECONDS = 0.002
JOBS = 300  # Per slot.
UNPACED = 1_000_000  # Jobs per second.


def cases(options: Options) -> list[Case]:
    jobs = options.jobs or JOBS
    found = []
    for slots in SLOTS:
        count = jobs * slots
        loop = partial(_run, options.ours[0], Variant(shape="orm"), count, "loop", count, slots)
        found.append(Case(LOOP, f"orm-{slots}", loop))
        for system in options.ours:
            variant = Variant(1, {**system.with_slots(slots).options, "conn_max_age": 0, "logging": "default"}, "orm")
            found.append(Case(system.name, f"orm-{slots}", partial(_run, system, variant, count)))
    found += [Case(system.name, "in-order", partial(_run, system, IN_ORDER, jobs)) for system in options.ours]
    found += [
        Case(system.name, "enqueue", partial(_run, system, system.idle, jobs, "paced", jobs, UNPACED, 0))
        for system in options.systems
        if not isinstance(system, Celery)
    ]
    return [case for case in found if options.wants(case.variant)]


def add_ratios(results: list[dict[str, Any]]) -> None:
    found = {(result["system"], result["variant"]): result for result in results if "error" not in result}
    for (system, variant), result in found.items():
        if system != LOOP and (loop := found.get((LOOP, variant))):
            result["over_loop"] = round(result["jobs_per_s"] / loop["jobs_per_s"], 3)


def _run(system: System, variant: Variant, jobs: int, *command: object) -> Measurements:
    """Run the driver's *command* behind the proxy, or else a worker."""
    with delayed(system.databases, DELAY_SECONDS) as (databases, trips):
        stage = Stage(system, variant, through=databases)
        if command:
            stage.drive(*command)
        else:
            drain(stage, jobs, pause=0.05)
    (_, first), *_, (_, last) = (stage.enqueued if command else stage.records).read()
    return {
        "jobs_per_s": (jobs - 1) / (last - first) * 1e9,
        "round_trips_per_job": sum(first < trip <= last for trip in trips) / (jobs - 1),
    }
