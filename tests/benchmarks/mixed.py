"""
mixed: whether short jobs wait behind long ones while slots are free.

Jobs of 0, 5, 50 and 2,000 ms arrive at a steady rate at a worker with 8 slots, and occupy fewer than six. The latency
of the 0 and 5 ms jobs, from commit to start, is measured with the long jobs (`mixed`) and without them (`own-queue`).
"""

from functools import partial

from .bench import Case, Measurements, Options, Stage, percentile
from .systems import System, Variant

# Durations in milliseconds, repeated. At 25 jobs per second, a 2,000 ms job starts every 0.4 s.
PATTERN = (0, 5, 0, 50, 5, 0, 5, 0, 5, 2_000)
PER_SECOND = 25
SHORT = 5
SECONDS, QUICK_SECONDS = 30, 8


def cases(options: Options) -> list[Case]:
    seconds = QUICK_SECONDS if options.quick else SECONDS
    return [
        Case(ours.name, name, partial(_mixed, ours, name == "own-queue", seconds))
        for name in ("mixed", "own-queue")
        for ours in options.ours
        if options.wants(name)
    ]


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
    return {f"p{percent}_ms": percentile(waits, percent) for percent in (50, 95, 99)} | {"max_ms": max(waits)}
