"""Find the jobs that have been running for a long time, by child and by task."""

from typing import NamedTuple

from django_pgqueue.db.base import Connection, fetch


class LongRunning(NamedTuple):
    """The number of long-running *jobs* of one child. The latest of them was claimed *seconds* ago."""

    claimed_by: str
    jobs: int
    first_id: int
    seconds: float


# *claimed_by* is the name of a child, which starts with its worker's name.
LONG_RUNNING_SQL = """
SELECT claimed_by, count(*), min(id), date_part('epoch', clock_timestamp()) - date_part('epoch', max(claimed_at))
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND claimed_at < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
 GROUP BY claimed_by
 ORDER BY min(id)
"""


def long_running(connection: Connection, longer_than: float) -> list[LongRunning]:
    """Return, for each child, the jobs that it has been running for more than *longer_than* seconds."""
    return [LongRunning(*row) for row in fetch(connection, LONG_RUNNING_SQL, {"longer_than": longer_than})]


class LongJob(NamedTuple):
    id: int
    task_path: str
    seconds: float
    backend: str


LONG_JOBS_SQL = """
SELECT DISTINCT ON (task_path) id, task_path, date_part('epoch', clock_timestamp()) - date_part('epoch', claimed_at),
       backend
  FROM django_pgqueue_job
 WHERE status = 'running'
   AND claimed_at < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
   AND isfinite(claimed_at)
   AND lease_until > (SELECT clock_timestamp())
 ORDER BY task_path, claimed_at, id
"""


def long_jobs(connection: Connection, longer_than: float) -> list[LongJob]:
    """Return the oldest job of each task that a live worker has been running for more than *longer_than* seconds."""
    return [LongJob(*row) for row in fetch(connection, LONG_JOBS_SQL, {"longer_than": longer_than})]
