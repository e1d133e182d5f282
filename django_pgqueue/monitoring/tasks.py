"""The attempts and the backlog of each task, for the Tasks page and ``pgqueue stats --by-task``."""

from django.db import connections

from django_pgqueue.core.counters import Counts
from django_pgqueue.db.monitoring import backlog
from django_pgqueue.db.monitoring.backlog import Backlog
from django_pgqueue.models.stats import TaskSummary, read_tasks
from django_pgqueue.models.statuses import index_scans, ready_ids


def read_tasks_and_backlog(
    using: str, hours: int, parts: int = 12, *, with_postponed: bool = False
) -> tuple[list[TaskSummary], Backlog]:
    """
    Return the result of `read_tasks`, followed by the tasks that have only unfinished jobs, and the backlog.

    Tasks that have only postponed jobs are left out, unless *with_postponed*.
    """
    tasks = read_tasks(connections[using], hours, parts)
    with index_scans(using):
        found = backlog.read(connections[using], ready_ids(using))
    others = sorted(
        found.task_paths.union(found.postponed if with_postponed else ()) - {task.task_path for task in tasks}
    )
    return tasks + [TaskSummary(path, [], Counts(), [Counts()] * parts) for path in others], found
