"""
horizon: throughput while a long transaction prevents vacuum from removing dead rows.

In `pinned`, an idle ``REPEATABLE READ`` transaction holds back the xmin horizon while all jobs run; `free` is the same
without it. `last_over_first` is the throughput of the last tenth of the jobs divided by that of the first. The first 2%
are excluded, because warm-up would inflate the ratio. Claim times come from the private server's log. As a baseline,
pgbench claims 50 jobs at a time with the textbook ``SKIP LOCKED`` query.

With ``--minutes``, four clients enqueue a total of 800 jobs per second, one at a time, with the horizon pinned. The
backlog of jobs that haven't started is sampled every second.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

import psycopg

from .bench import SCRIPTS, BenchmarkError, Case, Measurements, Options, Stage, percentile
from .server import Databases
from .statement_log import SETTINGS, StatementLog
from .systems import Ours, System, Variant

SOAK_PER_SECOND, SOAK_CLIENTS = 800, 4
QUICK = 10  # --quick divides the number of jobs by this.
TEXTBOOK_JOBS, TEXTBOOK_BATCH = 100_000, 50
WINDOWS = 20  # Points in the plot.
WARM_UP = 50  # The first 1/50 of the jobs is excluded as warm-up.


def settings(programs: Path | None) -> dict[str, str]:
    return SETTINGS


def cases(options: Options) -> list[Case]:
    if options.minutes:
        ours = next(system for system in options.systems if isinstance(system, Ours))
        return [Case(ours.name, "soak", partial(_soak, ours, options.minutes))]
    found = []
    for system in options.systems:
        jobs = options.jobs or (system.pinned_jobs or system.jobs) // (QUICK if options.quick else 1)
        variant = next(iter(system.variants.values()))
        for name, is_pinned in (("free", False), ("pinned", True)):
            if options.wants(name):
                found.append(Case(system.name, name, partial(_drain, system, variant, jobs, is_pinned)))
    if options.pgbench:
        jobs = (options.jobs or TEXTBOOK_JOBS // (QUICK if options.quick else 1)) // TEXTBOOK_BATCH * TEXTBOOK_BATCH
        for name, is_pinned in (("free", False), ("pinned", True)):
            if options.wants(name):
                found.append(Case("pgbench", name, partial(_textbook, options, jobs, is_pinned)))
    return found


def _drain(system: System, variant: Variant, jobs: int, is_pinned: bool) -> Measurements:
    stage = Stage(system, variant)
    stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    log = StatementLog(system.databases, stage.database)
    with pinned_horizon(system.databases, stage.database, is_pinned), stage.workers() as workers:
        stage.wait_for(jobs, workers)
        stage.wait_until_finished(timeout=120)
    stage.check(jobs)
    starts = [timestamp for _, timestamp in stage.records.read()][jobs // WARM_UP :]
    measurements, first, last = rates(starts)
    for name, (since, until) in (("first", first), ("last", last)):
        if claims := log.milliseconds(system.claim_mark, since, until):
            measurements[f"claim_p50_{name}_ms"] = median(claims)
            measurements[f"claim_p99_{name}_ms"] = percentile(claims, 99)
    return measurements


def _textbook(options: Options, jobs: int, is_pinned: bool) -> Measurements:
    """Run the textbook claim query with pgbench. It scans all dead index entries on every claim."""
    database = options.reference_database(jobs)
    with tempfile.TemporaryDirectory(dir=options.databases.directory) as folder:
        flags = ("-t", str(jobs // TEXTBOOK_BATCH), "-l", f"--log-prefix={folder}/log")
        with pinned_horizon(options.databases, database, is_pinned):
            options.pgbench_on(database).run(SCRIPTS / "textbook.sql", 1, *flags)
        [log] = Path(folder).iterdir()
        lines = [line.split() for line in log.read_text().splitlines()]
    options.check_reference(database, jobs)
    ends = [int(line[4]) * 1_000_000_000 + int(line[5]) * 1_000 for line in lines for _ in range(TEXTBOOK_BATCH)]
    return rates(ends)[0]


def rates(timestamps: Sequence[int]) -> tuple[Measurements, tuple[int, int], tuple[int, int]]:
    """Return the rates for jobs started at *timestamps*, and the time ranges of their first and last tenth."""
    tenth = max(len(timestamps) // 10, 2)
    first, last = (timestamps[0], timestamps[tenth - 1]), (timestamps[-tenth], timestamps[-1])
    size = max(len(timestamps) // WINDOWS, 2)
    parts = [timestamps[index : index + size] for index in range(0, len(timestamps) - size + 1, size)]
    measurements: Measurements = {
        "jobs_per_s": (len(timestamps) - 1) / (timestamps[-1] - timestamps[0]) * 1e9,
        "last_over_first": (first[1] - first[0]) / max(last[1] - last[0], 1),
        "rates": [(size - 1) / max(part[-1] - part[0], 1) * 1e9 for part in parts],
    }
    return measurements, first, last


def _soak(system: System, minutes: float) -> Measurements:
    stage = Stage(system, system.idle)
    jobs = int(minutes * 60 * SOAK_PER_SECOND)
    backlogs = []
    with pinned_horizon(system.databases, stage.database, True), stage.workers() as workers:
        stage.drive("paced", 20, 20, 0)
        stage.wait_for(20, workers)
        with stage.driving("transactions", jobs, SOAK_PER_SECOND, 20, 0, SOAK_CLIENTS) as producer:
            while producer.is_running:
                time.sleep(1)
                if workers.any_exited:
                    raise BenchmarkError(f"The worker exited:\n{workers.log[-2000:]}")
                backlogs.append(max(stage.enqueued.count() - stage.records.count(), 0))
            producer.result()
        stage.wait_for(jobs + 20, workers)
        stage.wait_until_finished(timeout=120)
    stage.check(jobs + 20)
    commits = [timestamp for number, timestamp in stage.enqueued.read() if number >= 20]
    return {
        "per_s": (jobs - 1) / (commits[-1] - commits[0]) * 1e9,
        "backlog_p50": median(backlogs),
        "backlog_p99": percentile(backlogs, 99),
        "backlog_max": max(backlogs),
        "backlog_end": backlogs[-1],
    }


@contextmanager
def pinned_horizon(databases: Databases, database: str, is_pinned: bool) -> Iterator[None]:
    if not is_pinned:
        yield
        return
    with psycopg.connect(databases.dsn(database)) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.execute("SELECT txid_current()")
        yield
        connection.rollback()
