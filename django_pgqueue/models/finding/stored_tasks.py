"""Find the task paths of recent jobs and dead letters, including those of tasks that this process doesn't have."""

from collections import defaultdict

from django.db import connections

from django_pgqueue.db.base import Connection, fetch

from . import table

MAX_STORED_TASKS = 1_000
SAMPLED_DEAD_LETTERS = 10_000


def stored_task_paths(using: str) -> frozenset[str]:
    """Return the task paths that this process has seen in the database *using*, after reading its newest jobs."""
    return _stored_tasks[using].refresh(connections[using])


# Only a process's first call reads many rows. Later ones read the jobs added since then, and a margin. The newest ID is
# part of the bound because IDs start again after a restore.
TASK_PATHS_SQL = """
SELECT task_path, max(id)
  FROM (
    (SELECT task_path, id
       FROM django_pgqueue_job
      WHERE id > LEAST(%(last_id)s, (SELECT max(id) FROM django_pgqueue_job)) - %(margin)s
      ORDER BY id DESC
      LIMIT %(newest)s)
    UNION ALL
    (SELECT task_path, id
       FROM django_pgqueue_job
      WHERE status = 'failed'
      ORDER BY finished_at DESC, id DESC
      LIMIT %(dead)s)
  ) AS sampled
 GROUP BY task_path
 ORDER BY max(id) DESC
 LIMIT %(limit)s
"""


class StoredTasks:
    """The task paths that this process has seen in jobs. It keeps them, so that a bulk enqueue doesn't hide any."""

    def __init__(self) -> None:
        self._paths: frozenset[str] = frozenset()
        self._last_id: int | None = None

    def refresh(self, connection: Connection) -> frozenset[str]:
        parameters = {
            "last_id": self._last_id or 0,
            "margin": table.OUT_OF_ORDER_ROWS,
            "newest": table.SLICE_ROWS,
            "dead": SAMPLED_DEAD_LETTERS if self._last_id is None else 0,
            "limit": MAX_STORED_TASKS,
        }
        rows = fetch(connection, TASK_PATHS_SQL, parameters)
        kept = self._paths if len(self._paths) < MAX_STORED_TASKS else frozenset()
        self._paths = kept | {path for path, _last_id in rows}
        self._last_id = max((last_id for _path, last_id in rows), default=0)
        return self._paths


_stored_tasks: defaultdict[str, StoredTasks] = defaultdict(StoredTasks)
