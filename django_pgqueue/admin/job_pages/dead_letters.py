"""
Group dead letters by cause: the task, and the fingerprint of the last attempt's error.

Each group links to the job list filtered to that group, where it can be requeued or discarded in bulk.

Finding a job's cause takes a lookup, so only the newest SCANNED_JOBS are all grouped. The older ones, up to
SEARCHED_DEAD_LETTERS, are sampled: their tasks share SCANNED_JOBS lookups equally, so that one can't hide another.
Half of a task's sample is its newest jobs. The other half is spread over the rest, so that an earlier cause shows too.
"""

from datetime import datetime
from operator import attrgetter
from typing import NamedTuple
from urllib.parse import urlencode

from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.safestring import SafeString
from django.utils.text import Truncator

from django_pgqueue import registry
from django_pgqueue.admin.rendering.display import breakable, relative_time
from django_pgqueue.admin.visible_jobs import CallReader
from django_pgqueue.core.formatting import AtLeast, format_count
from django_pgqueue.core.states import Status
from django_pgqueue.db.base import Connection, fetch
from django_pgqueue.db.monitoring import statistics
from django_pgqueue.models.search import UNKNOWN_FINGERPRINT
from django_pgqueue.models.statuses import index_scans
from django_pgqueue.models.task_paths import exact_name

SCANNED_JOBS = 10_000
RECENT_JOBS = 1_000  # dead letters sampled for the choices of the error filter
SHOWN_GROUPS = 100
SHOWN_MESSAGE_CHARS = 200

# The lateral joins find each job's last attempt by index. The message is read for only one job per group. Arrays yield
# the sample without sorting the older jobs. They are usually in order, newest first. The rest of an array is divided
# into parts, and a hash picks a job from each, because a fixed stride would miss one of two causes that alternate.
GROUPS_SQL = """
WITH newest AS MATERIALIZED (
    SELECT id, task_path, finished_at
      FROM django_pgqueue_job
     WHERE status = 'failed'
     ORDER BY finished_at DESC, id DESC
     LIMIT %(scanned)s
), older AS MATERIALIZED (
    SELECT task_path COLLATE "C", count(*) AS jobs, array_agg(id) AS ids, array_agg(finished_at) AS times,
           GREATEST(%(scanned)s / count(*) OVER (), 1)::int AS share, max(finished_at) AS newest_at
      FROM (
        SELECT id, task_path, finished_at
          FROM django_pgqueue_job
         WHERE status = 'failed'
         ORDER BY finished_at DESC, id DESC
        OFFSET %(scanned)s
         LIMIT %(older)s
      ) AS job
     GROUP BY 1
), ended AS (
    SELECT job.id, job.task_path, job.finished_at, COALESCE(last.fingerprint, %(unknown)s) AS fingerprint
      FROM (
        TABLE newest
        UNION ALL
        SELECT unnest(ids[:share / 2]), task_path COLLATE "default", unnest(times[:share / 2]) FROM older
        UNION ALL
        SELECT ids[share / 2 + place], task_path COLLATE "default", times[share / 2 + place]
          FROM older, unnest(ARRAY(
                SELECT first + 1 + LEAST(part, 1) * mod(hashint8(part) & 2147483647, (part + 1) * rest / parts - first)
                  FROM GREATEST(jobs - share / 2, 0) AS rest, LEAST(rest, share - share / 2) AS parts,
                       generate_series(0, parts - 1) AS part, LATERAL (SELECT part * rest / parts AS first) AS bounds
               )) AS place
      ) AS job
      LEFT JOIN LATERAL (
          SELECT fingerprint
            FROM django_pgqueue_jobattempt
           WHERE job_id = job.id
           ORDER BY claim_version DESC
           LIMIT 1
      ) AS last ON TRUE
), grouped AS (
    SELECT task_path,
           fingerprint,
           count(*) AS jobs,
           max(finished_at) AS last_at,
           min(finished_at) AS first_at,
           (array_agg(id ORDER BY finished_at DESC, id DESC))[1] AS example_id,
           %(older)s > 0 AND row_number() OVER (PARTITION BY task_path ORDER BY count(*) DESC) = 1 AS is_preferred
      FROM ended
     GROUP BY task_path, fingerprint
     ORDER BY is_preferred DESC, count(*) DESC, max(finished_at) DESC, task_path, fingerprint
     LIMIT %(groups)s
)
SELECT task_path,
       fingerprint,
       COALESCE(example.error_class, '') AS error_class,
       COALESCE(example.message, '') AS message,
       jobs,
       last_at,
       first_at,
       example_id,
       task_path IN (SELECT task_path FROM older WHERE jobs > share) AS is_sampled,
       task_path IN (SELECT task_path FROM older WHERE jobs > share AND newest_at > last_at) AS may_have_newer,
       (SELECT count(*) FROM newest) + (SELECT COALESCE(sum(jobs), 0)::int FROM older) AS searched
  FROM grouped
  LEFT JOIN LATERAL (
      SELECT error_class, message
        FROM django_pgqueue_jobattempt
       WHERE job_id = grouped.example_id
       ORDER BY claim_version DESC
       LIMIT 1
  ) AS example ON TRUE
 ORDER BY is_preferred DESC, jobs DESC, last_at DESC, task_path, fingerprint
"""

ERROR_CLASSES_SQL = """
SELECT last.error_class
  FROM (
    SELECT id
      FROM django_pgqueue_job
     WHERE status = 'failed'
     ORDER BY finished_at DESC, id DESC
     LIMIT %(recent)s
  ) AS newest
  CROSS JOIN LATERAL (
      SELECT error_class
        FROM django_pgqueue_jobattempt
       WHERE job_id = newest.id
       ORDER BY claim_version DESC
       LIMIT 1
  ) AS last
 GROUP BY last.error_class
"""


class Cause(NamedTuple):
    """
    The dead letters with one cause. The newest, *example_id*, failed at *last_at*, the oldest at *first_at*.

    If there may be older ones, *jobs* is an `AtLeast`.
    """

    task_path: str
    fingerprint: str
    error_class: str
    message: str
    jobs: int
    last_at: datetime
    first_at: datetime
    example_id: int
    is_sampled: bool  # whether some of its task's jobs were searched but not grouped
    may_have_newer: bool  # whether one of those may have failed after *last_at*

    @property
    def lower_bound(self) -> str:
        """The number of jobs with its plus sign, or "" if it is exact."""
        return format_count(self.jobs) if isinstance(self.jobs, AtLeast) else ""

    @property
    def task_name(self) -> SafeString:
        return breakable(registry.name_of(self.task_path))

    @property
    def short_error_class(self) -> SafeString:
        return breakable(self.error_class.removeprefix("builtins."))

    @property
    def short_message(self) -> str:
        return Truncator(self.message).chars(SHOWN_MESSAGE_CHARS)

    @property
    def last(self) -> SafeString:
        return relative_time(self.last_at)

    @property
    def first(self) -> SafeString:
        return relative_time(self.first_at)

    @property
    def query(self) -> str:
        """The query string that filters the job list to this group."""
        values = {"status": Status.FAILED.value, "task": exact_name(self.task_path), "fingerprint": self.fingerprint}
        return f"?{urlencode(values)}"


def groups(connection: BaseDatabaseWrapper, read_calls: CallReader) -> tuple[list[Cause], int]:
    """
    Return up to SHOWN_GROUPS, largest first, and the number of dead letters searched.

    One more group follows if any are left out.
    """
    found, searched = _read(connection, older=0)
    if searched == SCANNED_JOBS:
        with index_scans(connection.alias):
            found, searched = _read(connection, older=statistics.SEARCHED_DEAD_LETTERS - SCANNED_JOBS)
        found[:SHOWN_GROUPS] = sorted(found[:SHOWN_GROUPS], key=attrgetter("jobs", "last_at"), reverse=True)
    return _with_permitted_messages(found, read_calls), searched


def _read(connection: Connection, older: int) -> tuple[list[Cause], int]:
    """Group the newest dead letters and a sample of that many *older* ones. Then each task gets a group first."""
    parameters = {"scanned": SCANNED_JOBS, "older": older, "groups": SHOWN_GROUPS + 1, "unknown": UNKNOWN_FINGERPRINT}
    found, searched = [], 0
    for *columns, searched in fetch(connection, GROUPS_SQL, parameters):
        cause = Cause(*columns)
        may_have_more = cause.is_sampled or searched == SCANNED_JOBS + older
        found.append(cause._replace(jobs=AtLeast(cause.jobs)) if may_have_more else cause)
    return found, searched


def _with_permitted_messages(found: list[Cause], read_calls: CallReader) -> list[Cause]:
    """Mask each message, or leave it out if the user may not see its job."""
    calls = read_calls([group.example_id for group in found])
    return [
        group._replace(message=calls[group.example_id].scrub(group.message) if group.example_id in calls else "")
        for group in found
    ]


def error_classes(connection: Connection) -> list[str]:
    """Return the distinct error classes of the newest dead letters."""
    return [error_class for (error_class,) in fetch(connection, ERROR_CLASSES_SQL, {"recent": RECENT_JOBS})]
