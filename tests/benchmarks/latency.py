"""
latency: milliseconds from the commit of an enqueue to the start of the task.

- `idle-worker`: 20 jobs per second, one at a time, to an otherwise idle worker.
- `loaded`: 300 per second, in transactions that stay open for 0 to 100 ms after the enqueue.
- `long-enqueue`: 20 per second, while another transaction that enqueued a job stays open.

Every system uses its default settings. Peers run only `idle-worker`.
"""

from functools import partial

from .bench import Case, Measurements, Options, Stage, percentile
from .systems import Ours, System

LONGEST_MS, CLIENTS = 100, 30  # Twice as many clients as are busy on average.
WARM_UP = 20  # Jobs excluded from the measurement.
SHAPES = {  # Jobs, jobs with --quick, jobs per second.
    "idle-worker": (300, 60, 20),
    "loaded": (3_000, 600, 300),
    "long-enqueue": (200, 60, 20),
}


def cases(options: Options) -> list[Case]:
    found = []
    for system in options.systems:
        for name, (jobs, quick_jobs, per_second) in SHAPES.items():
            if options.wants(name) and (name == "idle-worker" or isinstance(system, Ours)):
                count = options.jobs or (quick_jobs if options.quick else jobs)
                found.append(Case(system.name, name, partial(_latency, system, name, count, per_second)))
    return found


def _latency(system: System, name: str, jobs: int, per_second: int) -> Measurements:
    stage = Stage(system, system.idle)
    commands = {"idle-worker": "paced", "loaded": "transactions", "long-enqueue": "beside-a-long-one"}
    extra_jobs = 1 if name == "long-enqueue" else 0  # The long transaction's own job, which runs last.
    with stage.workers() as workers:
        stage.drive("paced", WARM_UP, 20, 0)
        stage.wait_for(WARM_UP, workers)
        stage.wait_until_finished()
        extra_arguments = (LONGEST_MS, CLIENTS) if name == "loaded" else ()
        stage.drive(commands[name], jobs, per_second, WARM_UP, *extra_arguments)
        stage.wait_for(WARM_UP + jobs + extra_jobs, workers)
        stage.wait_until_finished()
    stage.check(WARM_UP + jobs + extra_jobs)
    enqueued, began = stage.enqueued.timestamps(), stage.records.timestamps()
    # A task may start before the client receives the reply to its COMMIT.
    waits = [max(began[number] - enqueued[number], 0) / 1e6 for number in range(WARM_UP, WARM_UP + jobs)]
    return {f"p{percent}_ms": percentile(waits, percent) for percent in (50, 95, 99)} | {"max_ms": max(waits)}
