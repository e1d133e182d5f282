"""
Read the index ``pgqueue_job_done``, which has the done jobs of each task in the order of their IDs.

Check `indexes` first, and run the other statements with PLANNER_SETTINGS_SQL.
"""

from collections.abc import Collection

from .base import Connection, fetch

INDEX = "pgqueue_job_done"

INDEXES_SQL = """
SELECT relname::text
  FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
 WHERE indrelid = 'django_pgqueue_job'::regclass
   AND indisvalid
   AND NOT indisprimary
"""


def indexes(connection: Connection) -> set[str]:
    """Return the usable indexes of jobs besides the primary key. INDEX is missing until ``migrate`` has built it."""
    return {name for (name,) in fetch(connection, INDEXES_SQL, {})}


# With "task_path = path", the primary key would provide the order too. The planner prefers that for a frequent task,
# even if all its jobs are at the other end of the table.
IDS_ABOVE_SQL = """
SELECT ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE status = 'done' AND task_path <= path AND (task_path, id) >= (path, %(id)s::bigint)
         ORDER BY task_path, id
         LIMIT %(limit)s
       )
  FROM unnest(%(paths)s::text[]) AS path
"""

IDS_BELOW_SQL = """
SELECT ARRAY(
        SELECT id
          FROM django_pgqueue_job
         WHERE status = 'done' AND task_path >= path AND (task_path, id) <= (path, %(id)s::bigint)
         ORDER BY task_path DESC, id DESC
         LIMIT %(limit)s
       )
  FROM unnest(%(paths)s::text[]) AS path
"""


def ids_from(connection: Connection, paths: Collection[str], job_id: int, limit: int, *, below: bool) -> list[int]:
    """Return, for each task of *paths*, *limit* IDs that start with *job_id* and lie above or *below* it."""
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
