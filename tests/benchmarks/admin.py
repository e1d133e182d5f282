"""
admin: page load times with ten million jobs.

Nine million jobs are done, 900,000 are pending, 50,000 are dead letters, 50,000 are blocked in a thousand concurrency
groups, and a few are running, held or cancelled. Eight workers have left a day of statistics for twenty tasks.

`page_ms` is the median of eleven requests, including rendering. `statements` is the number of queries per request, and
`longest_ms` is the slowest query.
"""

from collections.abc import Callable
from functools import cache, partial

from .bench import SCRIPTS, Case, Measurements, Options, Stage
from .systems import System, Variant

JOBS = 10_000_000
QUICK = 20  # --quick divides the size by this.
WITH_ADMIN = Variant(options={"admin": True})
STATUSES = ("pending", "blocked", "held", "running", "done", "failed", "cancelled")
PAGES = {
    "overview": "",
    "all": "job/",
    **{status: f"job/?status={status}" for status in STATUSES},
    "pending-of-a-queue": "job/?status=pending&queue=email",
    "blocked-of-a-queue": "job/?status=blocked&queue=email",
    "failed-of-a-queue": "job/?status=failed&queue=email&since=hour",
    "failed-with-an-error": "job/?status=failed&error=builtins.ConnectionRefusedError",
    "lane": "job/?status=blocked&q=lane:order:customer:7",
    "last-page": "job/?p=250",
    "rare-task": "job/?task=shop.tasks.rare",
    "rare-task-pending": "job/?task=shop.tasks.rare&status=pending",
    "rare-task-everywhere": "job/?task=shop.tasks.rare&everywhere=1",
    "scheduled": "job/?status=scheduled",
    "search-value": "job/?q=123",
    "search-error": "job/?q=refused",
    "search-task": "job/?q=shop.tasks.task_7",
    "sorted": "job/?status=done&o=-5",
    "sorted-dead-letters": "job/?status=failed&o=-5",
    "tasks": "job/tasks/",
    "groups": "job/groups/",
    "dead-letters": "job/dead-letters/",
    "job": "job/200/change/",
    "workers": "worker/",
}


def cases(options: Options) -> list[Case]:
    ours = options.systems[0]
    filled = cache(partial(fill, ours, options.jobs or JOBS // (QUICK if options.quick else 1)))
    return [Case(ours.name, name, partial(_open, ours, filled, PAGES[name])) for name in PAGES if options.wants(name)]


def fill(system: System, jobs: int, script: str = "admin.sql") -> str:
    stage = Stage(system, WITH_ADMIN)
    stage.drive("install")
    system.databases.value(stage.database, (SCRIPTS / script).read_text().replace(":jobs", str(jobs)))
    system.databases.value(stage.database, "VACUUM")
    stage.analyze_and_checkpoint()
    return stage.database


def _open(system: System, filled: Callable[[], str], page: str) -> Measurements:
    return Stage(system, WITH_ADMIN, filled()).drive("page", f"/django_pgqueue/{page}")
