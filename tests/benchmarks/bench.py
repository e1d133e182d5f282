"""
Run a benchmark's cases several times and report the median of each measurement.

A *case* is one variant of one system. Cases are interleaved, so that background load affects all of them equally. A run
that loses or duplicates a job is reported as an error instead of a result.
"""

import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

import psycopg

from .processes import Driver, Workers, running
from .record import Records
from .server import Databases, Pgbench
from .systems import Ours, System, Variant

SCRIPTS = Path(__file__).parent / "pgbench"

Measurements = dict[str, float | list[float]]  # Lists are used for plots.


class BenchmarkError(Exception):
    """A run's results can't be trusted."""


@dataclass
class Options:
    """The command-line options that all benchmarks share. ``None`` selects the benchmark's default."""

    systems: list[System]
    databases: Databases
    pgbench: Path | None
    runs: int = 3
    jobs: int | None = None
    variants: Sequence[str] = ()
    quick: bool = False
    minutes: float = 0.0

    @property
    def ours(self) -> list[System]:
        """The working tree, followed by any other revisions of this project."""
        return [system for system in self.systems if isinstance(system, Ours)]

    def wants(self, variant: str) -> bool:
        return not self.variants or variant in self.variants

    def pgbench_on(self, database: str) -> Pgbench:
        assert self.pgbench is not None
        return Pgbench(self.pgbench, self.databases, database)

    def reference_database(self, jobs: int = 0) -> str:
        """Create a pgbench database with *jobs* pending jobs and return its name."""
        databases = self.databases
        database = databases.fresh("pgbench", lambda name: databases.value(name, (SCRIPTS / "schema.sql").read_text()))
        with databases.connect(database) as connection:
            connection.execute(
                "INSERT INTO job (args) SELECT jsonb_build_array(n) FROM generate_series(1, %s) n", [jobs]
            )
            connection.execute("ANALYZE")
            connection.execute("CHECKPOINT")
        return database

    def check_reference(self, database: str, jobs: int) -> None:
        done = self.databases.value(database, "SELECT count(*) FROM job WHERE status = 'done' AND attempts = 1")
        if done != jobs:
            raise BenchmarkError(f"{done} of {jobs} jobs are done.")


@dataclass(frozen=True)
class Case:
    system: str
    variant: str
    run: Callable[[], Measurements]


def measure(cases: Sequence[Case], runs: int) -> list[dict[str, Any]]:
    """Run *cases* interleaved and return their results. A failed case has ``error`` instead of measurements."""
    found: dict[Case, list[Measurements]] = {case: [] for case in cases}
    errors: dict[Case, str] = {}
    for number in range(runs):
        for case in cases if number % 2 == 0 else reversed(cases):
            if case in errors:
                continue
            began = time.monotonic()
            try:
                measurements = case.run()
            except (BenchmarkError, RuntimeError, psycopg.Error) as error:
                errors[case] = str(error)
                _log(f"{case.system} {case.variant}, run {number + 1}: ERROR: {error}")
                continue
            found[case].append(measurements)
            seconds = time.monotonic() - began
            _log(f"{case.system} {case.variant}, run {number + 1}, {seconds:.1f} s: {_format(measurements)}")
    return [_result(case, found[case], errors.get(case)) for case in cases]


def _result(case: Case, found: list[Measurements], error: str | None) -> dict[str, Any]:
    result: dict[str, Any] = {"system": case.system, "variant": case.variant, "runs": len(found)}
    if error:
        return {**result, "error": error}
    each = {name: [measurements[name] for measurements in found] for name in found[0]}
    return {**result, **{name: _median(values) for name, values in each.items()}, "each": each}


def _median(values: list[Any]) -> Any:
    """Return the median, element-wise for lists."""
    if isinstance(values[0], list):
        return [_median(list(column)) for column in zip(*values, strict=False)]
    value = median(values)
    return round(value, 1) if abs(value) >= 100 else round(value, 4)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the given percentile of *values*."""
    ordered = sorted(values)
    return ordered[min(int(len(ordered) * percent / 100), len(ordered) - 1)]


def _format(measurements: Measurements) -> str:
    numbers = {name: value for name, value in measurements.items() if not isinstance(value, list)}
    return ", ".join(
        f"{name} {value:,.0f}" if value >= 1_000 else f"{name} {value:.4g}" for name, value in numbers.items()
    )


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


# ---- Running a system's workers


class Stage:
    """
    A system's *database* (a new one by default) and the record of the jobs that its workers run.

    Drivers and workers connect *through* a proxy, if one is given.
    """

    def __init__(
        self, system: System, variant: Variant, database: str | None = None, through: Databases | None = None
    ) -> None:
        self._through = through or system.databases
        self.system = system
        self.variant = variant
        self.database = database or system.fresh()
        self.folder = Path(tempfile.mkdtemp(prefix=f"{system.name}-", dir=system.databases.directory))
        self.records = Records(self.folder / "records")
        self.enqueued = Records(self.folder / "enqueued")

    def drive(self, *arguments: object) -> Any:
        """Run a driver command and return its result."""
        with self.driving(*arguments) as driver:
            return driver.result()

    @contextmanager
    def driving(self, *arguments: object) -> Iterator[Driver]:
        """Run a driver command in the background."""
        environment = self.environment(self.enqueued)
        driver = Driver([*self.system.driver(), *map(str, arguments)], environment)
        try:
            yield driver
        finally:
            driver.end()

    def analyze_and_checkpoint(self) -> None:
        """Update the planner statistics, and run a checkpoint so that none starts during the measurement."""
        with self.system.databases.connect(self.database) as connection:
            connection.execute("ANALYZE")
            connection.execute("CHECKPOINT")

    @contextmanager
    def workers(self, *arguments: object, copies: int = 1) -> Iterator[Workers]:
        """Run *copies* of the system's workers, or the driver command *arguments* in their place."""
        driver = [*self.system.driver(), *map(str, arguments)]
        commands = [driver] if arguments else self.system.worker_commands(self.variant)
        log = self.folder / "worker.log"
        # Not in the checkout: Celery puts the working directory first on the import path, ahead of a revision.
        with running(commands * copies, self.environment(self.records), log, cwd=self.folder) as workers:
            yield workers

    def wait_for(
        self,
        count: int,
        workers: Workers,
        timeout: float = 60.0,
        pause: float = 0.002,
        on_poll: Callable[[], object] = bool,
    ) -> None:
        """Poll every *pause* seconds until *count* jobs have started. Raise if none starts for *timeout* seconds."""
        seen, since = 0, time.monotonic()
        while (now := self.records.count()) < count:
            if now > seen:
                seen, since = now, time.monotonic()
            if workers.any_exited or time.monotonic() - since > timeout:
                raise BenchmarkError(f"Stalled after {now} of {count} jobs:\n{workers.log[-2000:]}")
            on_poll()
            time.sleep(pause)

    def wait_until_all_started(self, workers: Workers, jobs: int, timeout: float = 60.0) -> None:
        """Wait until every worker process has started one of the *jobs* jobs."""
        deadline = time.monotonic() + timeout
        while (working := self.records.processes()) < self.variant.processes:
            if self.records.count() >= jobs:
                raise BenchmarkError(f"Too few jobs: {working} of the processes started all {jobs}.")
            if workers.any_exited or time.monotonic() > deadline:
                raise BenchmarkError(f"Only {working} processes are running jobs:\n{workers.log[-2000:]}")
            time.sleep(0.001)

    def wait_until_finished(self, timeout: float = 30.0) -> None:
        """Wait until every job's outcome is committed."""
        deadline = time.monotonic() + timeout
        with self.system.databases.connect(self.database) as connection:
            connection.execute("SET enable_seqscan = off")  # Keep the frequent polls cheap.
            while waiting := connection.execute(self.system.waiting_sql).fetchone()[0]:
                if time.monotonic() > deadline:
                    raise BenchmarkError(f"{waiting} jobs did not finish.")
                time.sleep(0.002)

    def check(self, jobs: int, failing: int = 0) -> None:
        """Raise `BenchmarkError` unless each of the *jobs* jobs ran exactly once and was recorded as finished."""
        numbers = [number for number, _ in self.records.read() if number >= 0]
        if lost := set(range(jobs)).difference(numbers):
            raise BenchmarkError(f"{len(lost)} of {jobs} jobs were lost.")
        if len(numbers) > jobs:
            raise BenchmarkError(f"{jobs} jobs were run {len(numbers)} times.")
        if waiting := self.system.waiting(self.database):
            raise BenchmarkError(f"{waiting} of {jobs} jobs did not finish.")
        done = self.system.done(self.database)
        if done not in (None, jobs - failing):
            raise BenchmarkError(f"{done} of {jobs} jobs are done.")

    def environment(self, records: Records) -> dict[str, str]:
        return self.system.environment(self.database, self.variant, BENCH_RECORDS=str(records.folder.absolute())) | {
            "BENCH_DSN": self._through.dsn(self.database),
            "BENCH_URL": self._through.url(self.database),
        }
