"""
drain: no-op jobs per second for a worker that starts with a full queue.

Timing starts once every process has begun its first job, which excludes startup, and stops when the last outcome is
committed. `cpu_us_per_job` is the CPU time of the worker's processes, including the benchmark's own record. For this
project, `python_us_per_job` is that of the children alone, minus the cost of calling the function.
"""

import time
from functools import partial

from .bench import SCRIPTS, Case, Measurements, Options, Stage
from .processes import cpu_seconds
from .systems import Ours, System, Variant

BATCH = 200  # Jobs per transaction in the pgbench baseline.
CALLS = 100_000  # Calls used to time the bare function.
QUICK = 5  # --quick divides the number of jobs by this.


def cases(options: Options) -> list[Case]:
    found = [
        Case(system.name, name, partial(_drain, system, variant, _jobs(options, system, variant)))
        for system in options.systems
        for name, variant in system.variants.items()
        if options.wants(name)
    ]
    names = [case.variant for case in found]
    found.sort(key=lambda case: names.index(case.variant))  # Run the cases that are compared back to back.
    if options.pgbench:
        for clients in (1, 2):
            jobs = max((options.jobs or 200_000) // BATCH // clients, 1) * BATCH * clients
            found.append(Case("pgbench", f"sync-{clients}", partial(_reference, options, clients, jobs)))
    return [case for case in found if options.wants(case.variant)]


def _jobs(options: Options, system: System, variant: Variant) -> int:
    jobs = options.jobs or system.jobs * variant.processes
    return max(jobs // QUICK, 1) if options.quick else jobs


def _drain(system: System, variant: Variant, jobs: int) -> Measurements:
    stage = Stage(system, variant)
    measurements = drain(stage, jobs)
    children_us = measurements.pop("children_us_per_job", None)
    if children_us is not None and isinstance(system, Ours):
        bare = stage.drive("call", CALLS)["cpu_seconds"] / CALLS
        measurements["python_us_per_job"] = children_us - bare * 1e6
    return measurements


def drain(stage: Stage, jobs: int, pause: float = 0.002) -> Measurements:
    """Enqueue and run *jobs* jobs, polling every *pause* seconds. Return the throughput and CPU time."""
    stage.drive("bulk", jobs)
    stage.analyze_and_checkpoint()
    with stage.workers() as workers:
        stage.wait_until_all_started(workers, jobs)
        before = stage.records.count()
        descendants, processes = workers.descendants, workers.pids
        cpu, descendants_cpu = cpu_seconds(processes), cpu_seconds(descendants)
        stage.wait_for(jobs, workers, pause=pause)
        stage.wait_until_finished()
        ended = time.monotonic_ns()
        cpu, descendants_cpu = cpu_seconds(processes) - cpu, cpu_seconds(descendants) - descendants_cpu
    stage.check(jobs)
    began = stage.records.first_of_each()[-1]
    counted = sum(timestamp >= began for _, timestamp in stage.records.read())
    measurements: Measurements = {"jobs_per_s": counted / (ended - began) * 1e9, "jobs": jobs}
    if (rest := jobs - before) > jobs / 2:  # Otherwise too few jobs remain for a reliable average.
        measurements["cpu_us_per_job"] = cpu / rest * 1e6
        measurements["children_us_per_job"] = descendants_cpu / rest * 1e6
    return measurements


def _reference(options: Options, clients: int, jobs: int) -> Measurements:
    """Measure PostgreSQL's upper bound with pgbench: claim 200 jobs, then finalize them."""
    database = options.reference_database(jobs)
    rate, _ = options.pgbench_on(database).run(SCRIPTS / "batch.sql", clients, "-t", str(jobs // BATCH // clients))
    options.check_reference(database, jobs)
    return {"jobs_per_s": rate * BATCH, "jobs": jobs}
