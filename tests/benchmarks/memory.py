"""
memory: the total PSS of a worker with one or four processes, in a project with real libraries.

The models import Wagtail and boto3, and the views import Django REST framework and pandas. The task reads, serializes
and saves a row, renders a template, and uses pandas in every 50th job. Memory is read after the last job, without
forcing a garbage collection. `startup_cpu_s` is the CPU time of all processes until each has started a job.

`preload` adds ``--preload``, `all` adds ``--preload all``, and `skip-checks` adds that flag. Celery's `prefork` is its
default, and `frozen` calls ``gc.freeze()`` before each fork, which a project would have to add itself. With the peer
`celery`, the Celery task also runs through the bridge.
"""

from functools import partial

from .bench import BenchmarkError, Case, Measurements, Options, Stage
from .environments import python_with
from .processes import cpu_seconds, pss_mb
from .systems import Celery, Ours, Variant, bridge_of

LIBRARIES = ("wagtail==8.1.*", "djangorestframework==3.18.*", "pandas==3.1.*", "boto3==1.45.*")
PROCESSES, JOBS = (1, 4), 2_000
FLAGS = {"default": [], "skip-checks": ["--skip-checks"], "preload": ["--preload"], "all": ["--preload", "all"]}
OURS = {name: {"flags": ["--concurrency", "1", *flags]} for name, flags in FLAGS.items()}
BRIDGE = {name: OURS[name] for name in ("default", "all")}
CELERY = {"prefork": {}, "frozen": {"freeze": True}}


def cases(options: Options) -> list[Case]:
    setups = [(system, OURS) for system in options.ours]
    for system in options.systems:
        if isinstance(system, Celery):
            setups += [(system, CELERY), *((bridge_of(each), BRIDGE) for each in options.ours)]
    python = python_with("libraries", [*Celery.packages, *LIBRARIES])
    jobs = options.jobs or JOBS
    return [
        Case(system.name, f"{name}-{count}", partial(_run, system.with_python(python), count, settings, jobs))
        for system, variants in setups
        for name, settings in variants.items()
        for count in PROCESSES
        if options.wants(f"{name}-{count}")
    ]


def _run(system: Ours | Celery, processes: int, settings: dict, jobs: int) -> Measurements:
    stage = Stage(system, Variant(processes, {**settings, "admin": True, "libraries": True}, "libraries"))
    Stage(system, Variant(shape="libraries"), stage.database).drive("bulk", jobs)
    hold = stage.folder / "hold"
    hold.touch()
    with stage.workers() as workers:
        stage.wait_until_all_started(workers, jobs, timeout=120)
        startup = cpu_seconds(workers.pids)
        hold.unlink()
        stage.wait_for(jobs, workers, pause=0.05)
        stage.wait_until_finished()
        total = sum(map(pss_mb, workers.pids))
    stage.check(jobs)
    # Celery records no outcomes, and a worker that can't preload only warns.
    if "Traceback" in workers.log or "Ignoring --preload" in workers.log:
        raise BenchmarkError(f"The worker logged a problem:\n{workers.log[-2000:]}")
    return {"pss_mb": total, "startup_cpu_s": startup}
