"""
backlog: claim time in a table of seven million rows, compared with a nearly empty one.

1,000,000 jobs are due, 1,000,000 are scheduled and 5,000,000 are done.

The worker's own claim runs 300 times, in a worker transaction that is rolled back. `claim_1_ms` and `claim_100_ms` are
the medians for one and for a hundred jobs, and `sweep_ms` is the median of a queue scan without cursors. `over_empty`
is the larger of the two claim ratios.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .systems import Ours, System

SIZES = {"empty": (200, 0, 0), "full": (1_000_000, 1_000_000, 5_000_000)}  # Pending, scheduled, done.
QUICK = 20  # --quick divides the sizes by this.
CLAIMS, LIMITS = 300, (1, 100)

FILL_SQL = """
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority,
    available_at, created_at, attempts, max_attempts, claim_version, started_at, finished_at
)
SELECT 'default', 'default', 'tests.benchmarks.project.tasks.noop', jsonb_build_array(number), '{}',
       %(status)s::text, 0, clock_timestamp() + %(seconds)s::int * interval '1 s', clock_timestamp(),
       0, 5, 0,
       CASE WHEN %(status)s::text = 'done' THEN clock_timestamp() END,
       CASE WHEN %(status)s::text = 'done' THEN clock_timestamp() END
  FROM generate_series(1, %(count)s::int) AS number
"""


def cases(options: Options) -> list[Case]:
    @cache
    def filled(system: System, name: str) -> str:
        """Return a database that all runs share, because filling it takes a minute."""
        return _fill(system, name, QUICK if options.quick else 1)

    return [
        Case(ours.name, name, partial(_claims, ours, filled, name))
        for name in SIZES
        for ours in options.ours
        if options.wants(name)
    ]


def add_ratios(results: list[dict[str, Any]]) -> None:
    found = {result["variant"]: result for result in results if "error" not in result and result["system"] == Ours.name}
    if {"empty", "full"} <= found.keys():
        names = [f"claim_{limit}_ms" for limit in LIMITS]
        found["full"]["over_empty"] = round(max(found["full"][name] / found["empty"][name] for name in names), 3)


def _fill(system: System, name: str, part: int) -> str:
    database = system.databases.fresh(f"{system.name}_{name}", system.install)
    pending, scheduled, done = SIZES[name]
    for status, seconds, count in (
        ("done", -3_600, done // part),
        ("pending", 86_400, scheduled // part),
        ("pending", 0, max(pending // part, max(LIMITS))),
    ):
        system.databases.value(database, FILL_SQL, {"status": status, "seconds": seconds, "count": count})
    system.databases.value(database, "VACUUM ANALYZE")
    return database


def _claims(system: System, filled: Callable[[System, str], str], name: str) -> Measurements:
    stage = Stage(system, system.idle, filled(system, name))
    before = system.waiting(stage.database)
    stage.analyze_and_checkpoint()
    measurements = stage.drive("claims", CLAIMS, *LIMITS)
    if (after := system.waiting(stage.database)) != before:
        raise BenchmarkError(f"The number of unfinished jobs changed from {before} to {after}.")
    return measurements
