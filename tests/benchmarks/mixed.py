"""
mixed: whether short jobs wait behind long ones while slots are free.

In `short-*` and `long-*`, two workers with four slots each get five jobs per second, at seeded random times. A job
makes a query and sleeps for 20 ms. In `long-*`, six long jobs meanwhile fill one worker and half of the other. Peers
run with CONN_MAX_AGE of 0 (`default`) and 600 (`kept`), and Celery also without prefetching. This project keeps
connections anyway.

`late_percent` is the share of jobs that waited for over 150 ms beside a free slot. `server_ms_per_job` is PostgreSQL's
CPU time, including enqueues and polls. It needs a server on this machine, and leaves out Celery's Redis.

In `mixed`, jobs of 0, 5, 50 and 2,000 ms arrive at a steady rate at one worker with 8 slots, and occupy fewer than six.
`own-queue` has only the 0 and 5 ms jobs, whose latency both report. All waits are from the commit to the task's start.
"""

import os
import random
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import pairwise, product
from pathlib import Path

from .bench import Case, Measurements, Options, Stage, percentile
from .orm import AGES
from .processes import Workers, cpu_seconds, tree
from .systems import Celery, Ours, Procrastinate, System, Variant, bridge_of

# Two workers
WORKERS, SLOTS = 2, 4
ARRIVALS_PER_SECOND = 5
JOBS, QUICK_JOBS = 300, 150
WARM_UP = 60
LATE_MS = 150
SESSIONS_SQL = "SELECT sessions FROM pg_stat_database WHERE datname = %s"

# One worker. Durations in milliseconds, repeated. At 25 jobs per second, a 2,000 ms job starts every 0.4 s.
PATTERN = (0, 5, 0, 50, 5, 0, 5, 0, 5, 2_000)
PER_SECOND = 25
SHORT = 5
SECONDS, QUICK_SECONDS = 30, 8


def cases(options: Options) -> list[Case]:
    jobs = options.jobs or (QUICK_JOBS if options.quick else JOBS)
    found = []
    for load, (name, age, system, variant) in product(("short", "long"), _setups(options)):
        chosen = Variant(variant.processes, {**variant.options, "conn_max_age": AGES[age]}, "orm-sleep")
        found.append(Case(name, f"{load}-{age}", partial(_two_workers, system, chosen, jobs, load == "long")))
    seconds = QUICK_SECONDS if options.quick else SECONDS
    for name, ours in product(("mixed", "own-queue"), options.ours):
        found.append(Case(ours.name, name, partial(_mixed, ours, name == "own-queue", seconds)))
    return [case for case in found if options.wants(case.variant)]


# ---- Two workers


def _setups(options: Options) -> Iterator[tuple[str, str, System, Variant]]:
    """Yield the name, the key of AGES, the system and the variant of each kind of worker."""
    for system in options.systems:
        if isinstance(system, Ours):
            yield system.name, "default", system, system.with_slots(SLOTS)
        elif isinstance(system, Procrastinate):
            yield from ((system.name, age, system, system.with_slots(SLOTS)) for age in AGES)
        elif isinstance(system, Celery):
            yield from ((system.name, age, system, Variant(SLOTS)) for age in AGES)
            yield f"{system.name}-no-prefetch", "kept", system, Variant(SLOTS, {"flags": ["--disable-prefetch"]})
            bridge = bridge_of(options.ours[0])
            yield bridge.name, "default", bridge, bridge.with_slots(SLOTS)


def _two_workers(system: System, variant: Variant, jobs: int, has_long_jobs: bool) -> Measurements:
    stage = Stage(system, variant)
    rng = random.Random(1)
    arrivals = sorted(rng.uniform(0, jobs / ARRIVALS_PER_SECOND) for _ in range(jobs))
    long_jobs = range(WARM_UP, WARM_UP + (WORKERS * SLOTS if has_long_jobs else 0))
    measured = range(long_jobs.stop, long_jobs.stop + jobs)
    with stage.workers(copies=WORKERS) as workers:
        for first, count in ((0, 1), (1, WARM_UP - 1)):  # The first job only shows that a worker has started.
            stage.drive("paced", count, 20, first)
            stage.wait_for(2 * (first + count), workers)  # Each job records its start and its end.
        with _running_long_jobs(stage, workers, long_jobs):
            before = _server_totals(stage)
            stage.drive("timed", measured.start, *arrivals)
        stage.wait_for(2 * measured.stop, workers)
        after = _server_totals(stage)
        stage.wait_until_finished()
    stage.check(measured.stop)
    enqueued, times = stage.enqueued.timestamps(), stage.records.timestamps()
    late = sum(ms_beside_a_free_slot(enqueued[number], times[number], times) > LATE_MS for number in measured)
    return {
        **_percentiles([max(times[number] - enqueued[number], 0) / 1e6 for number in measured]),
        "late_percent": 100 * late / jobs,
        **{f"{name}_per_job": (after[name] - before[name]) / jobs for name in before},
    }


@contextmanager
def _running_long_jobs(stage: Stage, workers: Workers, numbers: range) -> Iterator[None]:
    """Systems distribute jobs differently. So fill all slots, and then end half of the jobs of the last worker."""
    holds = {number: stage.folder / f"hold-{number}" for number in numbers}
    for path in holds.values():
        path.touch()
    if numbers:
        recorded = stage.records.count() + len(numbers)
        stage.drive("paced", len(numbers), 5, numbers.start)
        stage.wait_for(recorded, workers)
        pids = stage.records.pids()
        [last_worker] = [family for family in map(tree, workers.roots) if pids[numbers[-1]] in family]
        for number in [number for number in numbers if pids[number] in last_worker][: SLOTS // 2]:
            holds.pop(number).unlink()
        stage.wait_for(recorded + SLOTS // 2, workers)
    yield
    time.sleep(2 * LATE_MS / 1_000)  # Otherwise the last jobs couldn't be late.
    for path in holds.values():
        path.unlink()


def _server_totals(stage: Stage) -> dict[str, float]:
    value = partial(stage.system.databases.value, "postgres")
    totals = {"logins": value(SESSIONS_SQL, [stage.database])}
    pid_file = Path(value("SHOW data_directory"), "postmaster.pid")
    if os.access(pid_file, os.R_OK):
        totals["server_ms"] = 1_000 * cpu_seconds(tree(int(pid_file.read_text().split()[0])))
    return totals


def ms_beside_a_free_slot(enqueued: int, began: int, times: Mapping[int, int]) -> float:
    """Return for how long a slot was free while a job waited. *times* has the starts and ends of all jobs."""
    changes = sorted((at, 1 if number >= 0 else -1) for number, at in times.items())
    running = nanoseconds = 0
    for (since, change), (until, _) in pairwise([(0, 0), *changes]):
        running += change
        if running < WORKERS * SLOTS:
            nanoseconds += max(min(until, began) - max(since, enqueued), 0)
    return nanoseconds / 1e6


# ---- One worker


def _mixed(system: System, is_alone: bool, seconds: int) -> Measurements:
    pattern = [milliseconds for milliseconds in PATTERN if not is_alone or milliseconds <= SHORT]
    per_second = PER_SECOND * len(pattern) / len(PATTERN)  # The same rate of short jobs in both variants.
    jobs = int(seconds * per_second)
    stage = Stage(system, Variant(1, {"flags": ["--concurrency", "8"], "pattern": pattern}, "pattern"))
    with stage.workers() as workers:
        stage.drive("paced", len(pattern), 20, 0)  # Let the worker learn the jobs' durations.
        stage.wait_for(len(pattern), workers)
        stage.wait_until_finished()
        stage.drive("paced", jobs, per_second, len(pattern))
        stage.wait_for(len(pattern) + jobs, workers)
        stage.wait_until_finished()
    stage.check(len(pattern) + jobs)
    enqueued, began = stage.enqueued.timestamps(), stage.records.timestamps()
    waits = [
        max(began[number] - enqueued[number], 0) / 1e6
        for number in range(len(pattern), len(pattern) + jobs)
        if pattern[number % len(pattern)] <= SHORT
    ]
    return _percentiles(waits)


def _percentiles(waits: list[float]) -> Measurements:
    return {f"p{percent}_ms": percentile(waits, percent) for percent in (50, 95, 99)} | {"max_ms": max(waits)}
