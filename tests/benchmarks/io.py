"""
io: 1,000 tasks at once that each read a row, wait for a second and save the row, with max_connections=100.

- `default`: an async task, which keeps its connection while it waits. It runs a fifth of the jobs.
- `release`: the same task with ``release_connections=True``, on 16 connections.
- `shared`: the same with ``share_threads=True``.
- `plain-loop`: 1,000 coroutines without a queue. They make the ORM calls in 16 threads, and return the connection to
  Django's pool of 16 after each.
- Celery runs 1,000 threads, which use Django's pool in the same way.
- In the variants that end in `-fifth`, the processes are suspended for four fifths of the time.

Timing runs from the start of the first job to the last outcome, so 1,000 jobs per second is the upper bound.
`connections`, `threads` and `pss_mb` are the peaks of all the worker's processes together. `over_loop` is a worker's
throughput divided by the loop's.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from .bench import Case, Measurements, Options, Stage
from .orm import LOOP
from .processes import cpu_seconds, pss_mb, thread_count, throttled
from .systems import Celery, System, Variant

JOBS, SLOTS, POOL = 5_000, 1_000, 16
QUICK = 2
PSS_SECONDS = 0.5  # Reading the PSS of 1,000 threads is too slow to do at every poll.
DEFAULTS = {"conn_max_age": 0, "logging": "default"}
FLAGS = ["--concurrency", str(SLOTS)]

ROWS_SQL = "INSERT INTO project_counter (count) SELECT 0 FROM generate_series(1, %s)"
SAVED_SQL = "SELECT count(*) FROM project_counter WHERE count > 0"
CONNECTIONS_SQL = "SELECT count(*) FROM pg_stat_activity WHERE datname = %s AND backend_type = 'client backend'"


def settings(programs: Path | None) -> dict[str, str]:
    return {"max_connections": "100"}


def cases(options: Options) -> list[Case]:
    jobs = options.jobs or JOBS // (QUICK if options.quick else 1)
    pooled = {**DEFAULTS, "connections": POOL}
    loop = partial(_run, options.ours[0], Variant(1, pooled, "io"), jobs, ("io-loop", jobs, SLOTS))
    found = _whole_and_fifth(LOOP, "pool", loop)
    for system in options.ours:
        default = Variant(1, {**DEFAULTS, "flags": FLAGS}, "io")
        for name in ("shared", "release"):
            variant = Variant(1, {**DEFAULTS, "flags": [*FLAGS, "--max-connections", str(POOL)]}, f"io-{name}")
            found += _whole_and_fifth(system.name, name, partial(_run, system, variant, jobs))
        found.append(Case(system.name, "default", partial(_run, system, default, jobs // 5)))
    for system in options.systems:
        if isinstance(system, Celery):
            threads = Variant(1, {**system.with_slots(SLOTS, "threads").options, **pooled}, "io")
            found += _whole_and_fifth(system.name, "threads", partial(_run, system, threads, jobs))
    return [case for case in found if options.wants(case.variant)]


def _whole_and_fifth(system: str, variant: str, run: Callable[..., Measurements]) -> list[Case]:
    return [Case(system, variant, run), Case(system, f"{variant}-fifth", partial(run, share=0.2))]


def add_ratios(results: list[dict[str, Any]]) -> None:
    loop = None
    for result in (result for result in results if "error" not in result):
        if result["system"] == LOOP and not result["variant"].endswith("-fifth"):
            loop = result
        elif loop is not None:
            result["over_loop"] = round(result["jobs_per_s"] / loop["jobs_per_s"], 3)


def _run(system: System, variant: Variant, jobs: int, loop: Sequence[object] = (), share: float = 1) -> Measurements:
    stage = Stage(system, variant)
    system.databases.value(stage.database, ROWS_SQL, [jobs])
    return measure(stage, jobs, loop, lambda: system.databases.value(stage.database, SAVED_SQL), share)


def measure(
    stage: Stage, jobs: int, loop: Sequence[object], count_done: Callable[[], int], share: float = 1, failing: int = 0
) -> Measurements:
    """Run *jobs* jobs on the system's worker, or with the driver command *loop*."""
    if not loop:
        stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    connections, sizes, threads = [], {}, []
    with stage.system.databases.connect() as monitor, stage.workers(*loop) as workers:

        def sample() -> None:
            connections.append(monitor.execute(CONNECTIONS_SQL, [stage.database]).fetchone()[0])
            if (period := time.monotonic() // PSS_SECONDS) not in sizes:
                sizes[period] = sum(map(pss_mb, pids := workers.pids))
                threads.append(sum(map(thread_count, pids)))

        with throttled(lambda: workers.pids, share):
            stage.wait_for(jobs, workers, pause=0.025, on_poll=sample)
            stage.wait_until_finished(timeout=120)
            ended, cpu = time.monotonic_ns(), cpu_seconds(workers.pids)
    attempts, done = stage.records.read(), count_done()
    if len(attempts) == done and not loop:
        stage.check(jobs, failing)
    return {
        "jobs_per_s": done / (ended - attempts[0][1]) * 1e9,
        "jobs": jobs,
        "cpu_us_per_job": cpu / jobs * 1e6,  # Includes startup.
        "connections": max(connections),
        "threads": max(threads),
        "failed_attempts": len(attempts) - done,
        "pss_mb": max(sizes.values()),
    }
