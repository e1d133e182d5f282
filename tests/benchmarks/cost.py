"""
cost: instructions per job in the child of a real `runworker --burst`, counted by Valgrind.

Unlike a time, this count hardly depends on the machine's load. A shorter run is subtracted to remove the startup.
`overhead` also subtracts what the same function costs in `plain-loop`. The kernel and PostgreSQL are not counted, nor
is the supervisor, whose work depends on the time rather than on the jobs.

A worker sizes its batches by the clock, and Valgrind slows it down many times. `project.counting` therefore fixes them
at the size that they have at full speed. With --keep, `cg_annotate` can read the counts in the data directory.

Fixed batches hide the control loop's transactions, which grow in number when the processes compete for the CPU. The
`natural` variants therefore run ORM tasks without Valgrind, and count the round trips of the whole worker and its
commits that write. The task's own are two round trips and one commit.
"""

import re
import shlex
import shutil
import sys
from functools import partial
from itertools import product
from typing import Any, NamedTuple

from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .delay import delayed
from .drain import QUICK
from .orm import CONNECTIONS, LOOP, QUICK_JOBS_PER_SLOT
from .processes import running
from .systems import System, Variant, bridge_of

NEXT_TRANSACTION_SQL = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint"  # Only writes take an ID.
SHORT_SHARE = 5  # The shorter run has this fraction of the jobs, which is enough to warm up.


class Workload(NamedTuple):
    shape: str
    slots: int
    jobs: int
    seconds: float  # About how long a job takes at full speed.
    is_celery: bool = False
    connections: str = "default"  # A key of `orm.CONNECTIONS`.


# A burst writes its last buffer of jobs in a varying number of transactions, so no-ops need many buffers.
WORKLOADS = {
    "sync": Workload("plain", 1, 60_000, 0.00001),
    "async": Workload("async", 100, 60_000, 0.001),
    "orm": Workload("orm", 1, 1_500, 0.001),
    "orm-persistent": Workload("orm", 1, 1_500, 0.001, connections="persistent"),
    "in-order": Workload("in-order", 1, 1_000, 0.001),
    "bridge": Workload("orm", 1, 1_000, 0.002, is_celery=True),
    "bridge-persistent": Workload("orm", 1, 1_000, 0.002, is_celery=True, connections="persistent"),
}
NATURAL = ("orm", "orm-persistent", "bridge", "bridge-persistent")  # These workloads also run without Valgrind.
LAYOUTS = {"1": (1, 1), "processes": (4, 1), "threads": (1, 4)}  # Processes, and slots in each.


def cases(options: Options) -> list[Case]:
    if shutil.which("valgrind") is None and any(map(options.wants, WORKLOADS)):
        raise SystemExit("This benchmark needs Valgrind: apt-get install valgrind")
    found = {}
    for name, workload in WORKLOADS.items():
        if options.wants(name):
            jobs = options.jobs or workload.jobs // (QUICK if options.quick else 1)
            loop = partial(_count_loop, options.ours[0], workload)
            found.setdefault((LOOP, workload.shape), partial(_per_job, loop, jobs))
            for system in options.ours:
                found[system.name, name] = partial(_per_job, partial(_count_worker, system, workload), jobs)
    for system, kind, (name, (processes, slots)) in product(options.ours, NATURAL, LAYOUTS.items()):
        if options.wants(variant := f"natural-{kind}-{name}"):
            runner = bridge_of(system) if WORKLOADS[kind].is_celery else system
            jobs = options.jobs or QUICK_JOBS_PER_SLOT * processes * slots
            found[system.name, variant] = partial(_count_naturally, runner, WORKLOADS[kind], processes, slots, jobs)
    return [Case(system, variant, run) for (system, variant), run in found.items()]


def add_overhead(results: list[dict[str, Any]]) -> None:
    found = [result for result in results if "instructions" in result]
    loops = {result["variant"]: result["instructions"] for result in found if result["system"] == LOOP}
    for result in found:
        if result["system"] != LOOP and (loop := loops.get(WORKLOADS[result["variant"]].shape)):
            result["overhead"] = round(result["instructions"] - loop)


def _per_job(count, jobs: int) -> Measurements:
    short = jobs // SHORT_SHARE
    return {"instructions": (count(jobs) - count(short)) / (jobs - short), "jobs": jobs}


def _count_loop(system: System, workload: Workload, jobs: int) -> int:
    counter = Counter(Stage(system, Variant(shape=workload.shape)))
    counter.run(counter.python, *system.driver()[1:], "loop", jobs, 1)
    return counter.total()


def _count_worker(system: System, workload: Workload, jobs: int) -> int:
    options = {**CONNECTIONS[workload.connections], "logging": "default", "job_seconds": workload.seconds}
    stage = Stage(system, Variant(1, options, workload.shape))
    counter = Counter(stage)
    if workload.is_celery:
        counter.environment["BENCH_BROKER"] = "pgqueue://"
        for arguments in (["install"], ["bulk", jobs]):
            counter.run(sys.executable, "-m", "tests.benchmarks.drivers.celery", *arguments)
    else:
        stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    counter.environment["BENCH_CHILD_PYTHON"] = str(counter.python)
    counter.run(sys.executable, "-m", "django", "runworker", "--burst", "--concurrency", workload.slots)
    stage.check(jobs)
    return counter.total()


def _count_naturally(system: System, workload: Workload, processes: int, slots: int, jobs: int) -> Measurements:
    options = {"flags": ["--concurrency", str(slots)], **CONNECTIONS[workload.connections], "logging": "default"}
    with delayed(system.databases, 0.0) as (databases, trips):
        stage = Stage(system, Variant(processes, options, "orm"), through=databases)
        stage.drive("bulk", jobs)
        stage.analyze_and_checkpoint()
        first_id = system.databases.value("postgres", NEXT_TRANSACTION_SQL)
        with stage.workers() as workers:
            stage.wait_for(jobs, workers, pause=0.05)
            stage.wait_until_finished()
        commits = system.databases.value("postgres", NEXT_TRANSACTION_SQL) - first_id
    stage.check(jobs)
    first, *_, last = sorted(timestamp for _, timestamp in stage.records.read())
    round_trips = sum(first < trip <= last for trip in trips)
    return {"round_trips_per_job": round_trips / (jobs - 1), "commits_per_job": commits / jobs, "jobs": jobs}


class Counter:
    """Runs commands for *stage*. One of their processes must be the interpreter *python*, which is counted."""

    def __init__(self, stage: Stage) -> None:
        self._folder = stage.folder
        self.environment = stage.environment(stage.records) | {"PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": ""}
        self.python = stage.folder / "python"
        valgrind = ["valgrind", "--quiet", "--tool=cachegrind", "--cache-sim=no", "--fair-sched=yes"]
        command = shlex.join([*valgrind, f"--cachegrind-out-file={stage.folder}/counts.%p", sys.executable])
        self.python.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        self.python.chmod(0o755)

    def run(self, *command: object) -> None:
        # Not in the checkout: Celery puts the working directory first on the import path, ahead of a revision.
        with running([[*map(str, command)]], self.environment, self._folder / "worker.log", self._folder) as started:
            if started.processes[0].wait():
                raise BenchmarkError(started.log[-2000:])

    def total(self) -> int:
        files = list(self._folder.glob("counts.*"))
        if len(files) != 1:
            raise BenchmarkError(f"{len(files)} processes were counted instead of one.")
        return int(re.findall(r"^summary: (\d+)", files[0].read_text(), re.MULTILINE)[0])
