"""
queues: the buffers that a worker for all queues reads per job, with 5 or 500 other queues that each have a future job.

`paced` sends 20 no-op jobs per second to a worker that is otherwise idle, and `backlog` starts the worker with a full
queue. Buffers come from pg_stat_statements and exclude the enqueues. `over_least` is the ratio of 500 queues to 5.
"""

import time
from functools import partial
from typing import Any

from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .systems import System, Variant

FEW, MANY = 5, 500
JOBS = {"paced": 100, "backlog": 10_000}
PER_SECOND, WARM_UP = 20, 10
ANY_QUEUE = Variant(1, {"queues": []})

BUFFERS_SQL = r"""
SELECT COALESCE(sum(shared_blks_hit + shared_blks_read), 0)::bigint FROM pg_stat_statements
 WHERE dbid = (SELECT oid FROM pg_database WHERE datname = %s) AND query !~ 'INSERT INTO django_pgqueue_job\M'
"""


def cases(options: Options) -> list[Case]:
    return [
        Case(system.name, f"{mode}-{queues}", partial(_run, system, mode, queues, options.jobs or jobs))
        for system in options.ours
        for mode, jobs in JOBS.items()
        for queues in (FEW, MANY)
        if options.wants(mode) or options.wants(f"{mode}-{queues}")
    ]


def add_ratios(results: list[dict[str, Any]]) -> None:
    found = {(result["system"], result["variant"]): result for result in results if "error" not in result}
    for (system, variant), result in found.items():
        if variant.endswith(f"-{MANY}") and (few := found.get((system, variant.replace(str(MANY), str(FEW))))):
            result["over_least"] = round(result["buffers_per_job"] / few["buffers_per_job"], 3)


def _run(system: System, mode: str, queues: int, jobs: int) -> Measurements:
    databases = system.databases
    if "pg_stat_statements" not in databases.value("postgres", "SHOW shared_preload_libraries"):
        raise BenchmarkError("This benchmark needs a server with pg_stat_statements.")
    databases.value("postgres", "CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
    stage = Stage(system, ANY_QUEUE)
    buffers = partial(databases.value, "postgres", BUFFERS_SQL, [stage.database])
    stage.drive("future", queues)
    if mode == "backlog":
        stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    before, total = buffers(), jobs
    with stage.workers() as workers:
        if mode == "paced":
            stage.drive("paced", WARM_UP, PER_SECOND, jobs)
            stage.wait_for(WARM_UP, workers)
            before, total = buffers(), jobs + WARM_UP
            stage.drive("paced", jobs, PER_SECOND, 0)
        stage.wait_for(total, workers)
        time.sleep(0.2)  # Wait for the last outcomes. Polling would read buffers.
        read = buffers() - before
    databases.value(stage.database, "DELETE FROM django_pgqueue_job WHERE queue_name <> 'default'")
    stage.check(total)
    return {"buffers_per_job": read / jobs}
