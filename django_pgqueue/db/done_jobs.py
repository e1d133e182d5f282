"""
Read the index ``pgqueue_job_done``, which has the done jobs of each task in the order of their IDs.

Check `is_indexed` first, and run the other statements with PLANNER_SETTINGS_SQL.
"""

from collections.abc import Collection

from .base import Connection, fetch

IS_INDEXED_SQL = """
SELECT
  FROM pg_index
 WHERE indrelid = 'django_pgqueue_job'::regclass
   AND indexrelid = to_regclass('pgqueue_job_done')
   AND indisvalid
"""


def is_indexed(connection: Connection) -> bool:
    """Return whether the index can be used. It can't before ``migrate`` has finished building it."""
    return bool(fetch(connection, IS_INDEXED_SQL, {}))


# With "task_path = path", the primary key would provide the order too. The planner prefers that for a frequent task,
# even if all its jobs are at the other end of the table.
IDS_ABOVE_SQL = """
SELECT ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE status = 'done' AND task_path <= path AND (task_path, id) > (path, %(id)s::bigint)
         ORDER BY task_path, id
         LIMIT %(limit)s
       )
  FROM unnest(%(paths)s::text[]) AS path
"""

IDS_BELOW_SQL = """
SELECT ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE status = 'done' AND task_path >= path AND (task_path, id) < (path, %(id)s::bigint)
         ORDER BY task_path DESC, id DESC
         LIMIT %(limit)s
       )
  FROM unnest(%(paths)s::text[]) AS path
"""


def ids_beyond(connection: Connection, paths: Collection[str], job_id: int, limit: int, *, below: bool) -> list[int]:
    """Return, for each task of *paths*, the next *limit* IDs above or *below* *job_id*."""
    parameters = {"paths": list(paths), "id": job_id, "limit": limit}
    return [pk for (ids,) in fetch(connection, IDS_BELOW_SQL if below else IDS_ABOVE_SQL, parameters) for pk in ids]


NEWEST_BY_TASK_SQL = """
WITH RECURSIVE task AS (
    (SELECT task_path, id FROM django_pgqueue_job WHERE status = 'done' ORDER BY task_path DESC, id DESC LIMIT 1)
    UNION ALL
    SELECT next.task_path, next.id
      FROM task, LATERAL (
            SELECT task_path, id
              FROM django_pgqueue_job
             WHERE status = 'done' AND task_path < task.task_path
             ORDER BY task_path DESC, id DESC
             LIMIT 1
         ) AS next
)
TABLE task
"""


def newest_by_task(connection: Connection) -> dict[str, int]:
    """Return the ID of the newest done job of each task, by its path. This reads one entry for each."""
    return dict(fetch(connection, NEWEST_BY_TASK_SQL, {}))
