"""
history: what an operator does in an incident, beside two million done jobs.

Half of them have one frequent task. Another was frequent on the second of seven days, and a nightly one has seven jobs.
Three jobs are pending, and three are dead letters. The table has been vacuumed and analyzed.

`ms` leaves out the command's startup, `rows` counts the rows and index entries that were read, and changes are rolled
back. The `manual-` variants are the manual's queries. `index` builds the index of done jobs again.
"""

import time
from collections.abc import Callable
from functools import cache, partial

from .admin import fill
from .bench import Case, Measurements, Options, Stage
from .systems import System, Variant

JOBS = 2_000_000
QUICK = 20  # --quick divides the size by this.
WITH_ADMIN = Variant(options={"admin": True, "queues": []})
FREQUENT, NIGHTLY, MONDAY = (f"tests.benchmarks.project.tasks.{name}" for name in ("noop", "send_mail", "sleep"))
OF_TASK = f"Job.objects.for_task('{FREQUENT}')"
LIVE = "['pending', 'blocked', 'held', 'running']"
REQUESTS = {
    "requeue": "pgqueue requeue --task broken --dry-run",
    "requeue-error": "pgqueue requeue --error ValueError",
    "cancel-search": "pgqueue cancel --search batch=march",
    "move": "pgqueue move --task noop --to-queue email",
    "mistyped": "pgqueue hold --task mistyped --queue mistyped",
    "staging": "pgqueue prepare-staging --noinput",
    "list-blocked": "pgqueue list --status blocked",
    "list-error": "pgqueue list --error ValueError",
    "list-nightly": f"pgqueue list --task {NIGHTLY}",
    "list-frequent": f"pgqueue list --task {FREQUENT}",
    "list-monday": f"pgqueue list --task {MONDAY}",
    "page-nightly": f"?task={NIGHTLY}&everywhere=1",
    "page-frequent": f"?task={FREQUENT}",
    "page-monday": f"?task={MONDAY}&everywhere=1",
    "page-name": "?q=send_mail",
    "page-text": "?q=needle&everywhere=1",
    "page-text-older": "?q=needle&older=all",
    "move-counting": f"{OF_TASK}.filter(queue_name='default').move(queue_name='email')",
    "manual-move": f"{OF_TASK}.filter(queue_name='default', status__in={LIVE}).move(queue_name='email')",
    "manual-requeue": f"{OF_TASK}.filter(status='failed').requeue()",
    "manual-key": f"{OF_TASK}.filter(job_key='booking:7', status__in={LIVE}).cancel()",
    "manual-batch": "Job.objects.filter(pk__range=(1000, 2000), metadata__batch='march').cancel()",
    "manual-prune-failed": "Job.objects.prune('30d', statuses=['failed'])",
    "manual-prune-task": f"Job.objects.for_task('{NIGHTLY}').prune('1h')",
    "manual-last": f"Job.objects.for_task('{NIGHTLY}').filter(status='done').latest('finished_at')",
    "manual-ready": "Job.objects.filter(status='pending', available_at__lte=Now()).count()",
    "manual-running": "Job.objects.filter(status='running', claimed_by__startswith='web').count()",
    "manual-digest": "Job.objects.filter(status='failed', finished_at__lte=Now()).count()",
}
SINCE_0_17 = {"page-text-older"}


def cases(options: Options) -> list[Case]:
    found = []
    for system in options.ours:
        filled = cache(partial(fill, system, options.jobs or JOBS // (QUICK if options.quick else 1), "history.sql"))
        is_current = system is options.ours[0]
        names = [name for name in REQUESTS if options.wants(name) and (is_current or name not in SINCE_0_17)]
        found += [Case(system.name, name, partial(_run, system, filled, REQUESTS[name])) for name in names]
        if is_current and options.wants("index"):
            found.append(Case(system.name, "index", partial(_build_index, system, filled)))
    return found


def _run(system: System, filled: Callable[[], str], request: str) -> Measurements:
    return Stage(system, WITH_ADMIN, filled()).drive("operate", request)


def _build_index(system: System, filled: Callable[[], str]) -> Measurements:
    value = partial(system.databases.value, filled())
    began = time.perf_counter()
    value("REINDEX INDEX CONCURRENTLY pgqueue_job_done")
    return {
        "ms": (time.perf_counter() - began) * 1_000,
        "mb": value("SELECT pg_relation_size('pgqueue_job_done')") / 1e6,
    }
