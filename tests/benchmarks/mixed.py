"""
mixed: whether short jobs wait behind long ones while slots are free, or urgent jobs behind a backlog.

In `short-*` and `long-*`, two workers with four slots each get five jobs per second, at seeded random times. A job
makes a query and sleeps for 20 ms. In `long-*`, six long jobs meanwhile fill one worker and half of the other. Peers
run with CONN_MAX_AGE of 0 (`default`) and 600 (`kept`), and Celery also without prefetching. This project keeps
connections anyway.

`late_percent` is the share of jobs that waited for over 150 ms beside a free slot. `server_ms_per_job` is PostgreSQL's
CPU time, including enqueues and polls. It needs a server on this machine, and leaves out Celery's Redis.

In `urgent`, one worker with four slots runs 150 quick jobs, and then gets a mailing of 500 jobs of 0.1 s. During the
mailing's first five seconds, ten jobs with a higher priority arrive. It reports their waits. Celery keeps connections.

In `mixed`, jobs of 0, 5, 50 and 2,000 ms arrive at a steady rate at one worker with 8 slots, and occupy fewer than six.
`own-queue` has only the 0 and 5 ms jobs, whose latency both report. All waits are from the commit to the task's start.
"""

import os
import random
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import pairwise, product
from pathlib import Path

from .bench import BenchmarkError, Case, Measurements, Options, Stage, percentile
from .orm import AGES
from .processes import Workers, cpu_seconds, tree
from .systems import Celery, Ours, Procrastinate, System, Variant, bridge_of

# Two workers
WORKERS, SLOTS = 2, 4
ARRIVALS_PER_SECOND = 5
JOBS, QUICK_JOBS = 300, 150
WARM_UP = 60
MAX_LONG_JOBS = 40
LATE_MS = 150
SESSIONS_SQL = "SELECT sessions FROM pg_stat_database WHERE datname = %s"

# One worker. Durations in milliseconds, repeated. At 25 jobs per second, a 2,000 ms job starts every 0.4 s.
PATTERN = (0, 5, 0, 50, 5, 0, 5, 0, 5, 2_000)
PER_SECOND = 25
SHORT = 5
SECONDS, QUICK_SECONDS = 30, 8

# A mailing
NEWSLETTERS, EARLIER_JOBS = 500, 150
URGENT_AT = [0.1 + number / 2 for number in range(10)]  # Seconds after the mailing.


def cases(options: Options) -> list[Case]:
    jobs = options.jobs or (QUICK_JOBS if options.quick else JOBS)
    found = []
    for load, (name, age, system, variant) in product(("short", "long"), _setups(options)):
        chosen = Variant(variant.processes, {**variant.options, "conn_max_age": AGES[age]}, "orm-sleep")
        found.append(Case(name, f"{load}-{age}", partial(_two_workers, system, chosen, jobs, load == "long")))
    for name, age, system, variant in _setups(options):
        if system in options.ours or (isinstance(system, Celery) and age == "kept"):
            settings = {**variant.options, "conn_max_age": AGES[age], "newsletters": options.jobs or NEWSLETTERS}
            found.append(Case(name, "urgent", partial(_urgent, system, Variant(variant.processes, settings, "mail"))))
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
    with stage.workers(copies=WORKERS) as workers:
        for first, count in ((0, 1), (1, WARM_UP - 1)):  # The first job only shows that a worker has started.
            stage.drive("paced", count, 20, first)
            stage.wait_for(2 * (first + count), workers)  # Each job records its start and its end.
        with _running_long_jobs(stage, workers) if has_long_jobs else nullcontext(WARM_UP) as first:
            measured = range(first, first + jobs)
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
def _running_long_jobs(stage: Stage, workers: Workers) -> Iterator[int]:
    """
    Fill one worker and half of the other. Yield the next unused job number.

    Systems distribute jobs differently. So fill all slots, and then end half of the jobs of one worker.
    """
    holds = _fill_slots(stage, workers)
    unused = WARM_UP + len(holds)
    pids = stage.records.pids()
    unstarted = holds.keys() - pids.keys()
    recorded = stage.records.count()
    # Only the worker that was full first can have prefetched jobs. They must end before the measurement.
    last = max(holds.keys() - unstarted, key=stage.records.timestamps().get)
    [other_worker] = [family for family in map(tree, workers.roots) if pids[last] not in family]
    ending = [number for number in holds if pids.get(number) in other_worker][: SLOTS // 2]
    for number in (*unstarted, *ending):
        holds.pop(number).unlink()
    stage.wait_for(recorded + len(ending) + 2 * len(unstarted), workers)
    yield unused
    time.sleep(2 * LATE_MS / 1_000)  # Otherwise the last jobs couldn't be late.
    for path in holds.values():
        path.unlink()


def _fill_slots(stage: Stage, workers: Workers) -> dict[int, Path]:
    """
    Enqueue long jobs until all slots are taken. Return the file that holds each job.

    One job per slot may not be enough, because a Celery worker prefetches even when it is full.
    """
    holds: dict[int, Path] = {}
    while free := 2 * WARM_UP + WORKERS * SLOTS - stage.records.count():
        if len(holds) > MAX_LONG_JOBS:
            raise BenchmarkError(f"{len(holds)} long jobs left {free} slots free:\n{workers.log[-2000:]}")
        first = WARM_UP + len(holds)
        for number in range(first, first + free):
            holds[number] = stage.folder / f"hold-{number}"
            holds[number].touch()
        stage.drive("paced", free, 5, first)
        time.sleep(1)  # Nothing shows that a job will not start.
    return holds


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


def _urgent(system: System, variant: Variant) -> Measurements:
    newsletters = variant.options["newsletters"]
    urgent = range(newsletters + EARLIER_JOBS, newsletters + EARLIER_JOBS + len(URGENT_AT))
    stage = Stage(system, variant)
    with stage.workers() as workers:
        stage.drive("timed", urgent.stop, 0)  # This job only shows that the worker has started.
        stage.wait_for(1, workers)
        stage.drive("mailing", newsletters, EARLIER_JOBS, *URGENT_AT)
        stage.wait_for(urgent.stop + 1, workers)
        stage.wait_until_finished()
    stage.check(urgent.stop + 1)
    enqueued, began = stage.enqueued.timestamps(), stage.records.timestamps()
    return _percentiles([max(began[number] - enqueued[number], 0) / 1e6 for number in urgent])


def _percentiles(waits: list[float]) -> Measurements:
    return {f"p{percent}_ms": percentile(waits, percent) for percent in (50, 95, 99)} | {"max_ms": max(waits)}
