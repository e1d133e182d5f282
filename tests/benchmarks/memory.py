"""
memory: the total PSS of a worker with one or eight processes, in a project with 200 MB of imports.

It is read after every process has run jobs and a full garbage collection, which writes to the objects that it visits
and so ends their sharing with the parent of a fork. `preload` adds ``--preload``, and `all` adds ``--preload all``.
Celery's `prefork` is its default, and `frozen` calls ``gc.freeze()`` before each fork, which a project would have to
add itself.
"""

from functools import partial

from .bench import Case, Measurements, Options, Stage
from .processes import pss_mb
from .systems import Celery, Ours, System, Variant

PROCESSES, JOBS = {"": 8, "-alone": 1}, 400
OURS = {
    "default": {"flags": ["--concurrency", "1"]},
    "preload": {"flags": ["--concurrency", "1", "--preload"]},
    "all": {"flags": ["--concurrency", "1", "--preload", "all"]},
}
CELERY = {"prefork": {}, "frozen": {"freeze": True}}


def cases(options: Options) -> list[Case]:
    return [
        Case(
            system.name,
            name + suffix,
            partial(_run, system, Variant(count, {**chosen, "ballast": True}, "collect")),
        )
        for system in options.systems
        for name, chosen in (OURS if isinstance(system, Ours) else CELERY if isinstance(system, Celery) else {}).items()
        for suffix, count in PROCESSES.items()
        if options.wants(name + suffix)
    ]


def _run(system: System, variant: Variant) -> Measurements:
    stage = Stage(system, variant)
    Stage(system, Variant(shape=variant.shape), stage.database).drive("bulk", JOBS)
    hold = stage.folder / "hold"
    hold.touch()
    with stage.workers() as workers:
        stage.wait_until_all_started(workers, JOBS, timeout=120)
        hold.unlink()
        stage.wait_for(JOBS, workers)
        stage.wait_until_finished()
        total = sum(map(pss_mb, workers.pids))
    stage.check(JOBS)
    return {"pss_mb": total}
