"""
Group dead letters by cause: the task, and the fingerprint of the last attempt's error.

Finding a job's cause takes a lookup. So each statement reads only a `Span` of the dead letters, and either looks up all
of its jobs or a sample. The planner must be limited to index scans.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from django_pgqueue.db.base import Connection, fetch


class Position(NamedTuple):
    """A place in the index of dead letters. The time is text, because a naive datetime can be ambiguous."""

    time: str
    id: int


START, END = Position("infinity", 2**63 - 1), Position("-infinity", -(2**63 - 1))


class Span(NamedTuple):
    """The dead letters from *start* back to *end*, which belongs to the next span."""

    start: Position
    end: Position

    @property
    def parameters(self) -> dict[str, object]:
        return {"start_at": self.start.time, "start_id": self.start.id, "end_at": self.end.time, "end_id": self.end.id}


class Group(NamedTuple):
    """
    The *jobs* with one cause that were looked up in a span. The newest, *example_id*, failed at *last_at*.

    The span has *task_jobs* of that task. If not all were looked up, it *is_sampled*, and the cause *may_have_newer*
    jobs. The *fingerprint* is ``None`` for jobs without an attempt.
    """

    task_path: str
    fingerprint: str | None
    jobs: int
    last_at: datetime
    first_at: datetime
    example_id: int
    task_jobs: int
    is_sampled: bool = False
    may_have_newer: bool = False


END_OF_SPAN_SQL = """
SELECT finished_at::text, id
  FROM (
    SELECT finished_at, id
      FROM django_pgqueue_job
     WHERE status = 'failed' AND (finished_at, id) <= (%(time)s::timestamptz, %(id)s::bigint)
     ORDER BY finished_at DESC, id DESC
    OFFSET %(jobs)s
     LIMIT 1
  ) AS job
"""


def span_from(connection: Connection, start: Position, jobs: int) -> Span:
    """Return the span of the next *jobs* dead letters. It reaches to END if there are no others."""
    rows = fetch(connection, END_OF_SPAN_SQL, {**start._asdict(), "jobs": jobs})
    return Span(start, Position(*rows[0]) if rows else END)


_SPAN_SQL = """
SELECT id, task_path, finished_at
  FROM django_pgqueue_job
 WHERE status = 'failed'
   AND (finished_at, id) <= (%(start_at)s::timestamptz, %(start_id)s::bigint)
   AND (finished_at, id) > (%(end_at)s::timestamptz, %(end_id)s::bigint)
 ORDER BY finished_at DESC, id DESC
"""

_FINGERPRINT_SQL = """
SELECT fingerprint FROM django_pgqueue_jobattempt WHERE job_id = job.id ORDER BY claim_version DESC LIMIT 1
"""

BATCH_SQL = f"""
SELECT task_path,
       fingerprint,
       count(*) AS jobs,
       max(finished_at) AS last_at,
       min(finished_at) AS first_at,
       (array_agg(id ORDER BY finished_at DESC, id DESC))[1] AS example_id,
       (sum(count(*)) OVER (PARTITION BY task_path))::int AS task_jobs
  FROM ({_SPAN_SQL}) AS job
  LEFT JOIN LATERAL ({_FINGERPRINT_SQL}) AS last ON TRUE
 GROUP BY task_path, fingerprint
"""


def group_all(connection: Connection, span: Span) -> list[Group]:
    """Group every dead letter of *span*."""
    return [Group(*row) for row in fetch(connection, BATCH_SQL, span.parameters)]


# Arrays yield the sample without sorting the span. They are usually in order, newest first.
SAMPLE_SQL = f"""
WITH task AS MATERIALIZED (
    SELECT task_path COLLATE "C",
           count(*) AS task_jobs,
           max(finished_at) AS task_last_at,
           array_agg(id) AS ids,
           array_agg(finished_at) AS times,
           LEAST(GREATEST(%(lookups)s / count(*) OVER (), 1), count(*))::int AS share
      FROM ({_SPAN_SQL}) AS job
     GROUP BY 1
), job AS MATERIALIZED (
    SELECT task_path, task_jobs, task_last_at, share < task_jobs AS is_sampled,
           ids[place] AS id, times[place] AS finished_at
      FROM task,
           LATERAL (SELECT share / 2 AS newest, task_jobs - share / 2 AS rest, share - share / 2 AS parts) AS sizes,
           unnest(ARRAY(
                SELECT generate_series(1, newest)
                 UNION ALL
                -- One job from each part of the rest. A fixed stride would miss one of two causes that alternate, so a
                -- hash picks it. The first part gives its first job, so that even a share of one has the newest.
                SELECT newest + 1 + low + CASE part WHEN 0 THEN 0 ELSE mod(hashint8(part) & 2147483647, high - low) END
                  FROM generate_series(0, parts - 1) AS part,
                       LATERAL (SELECT part * rest / parts AS low, (part + 1) * rest / parts AS high) AS bounds
           )) AS place
)
SELECT task_path,
       fingerprint,
       count(*) AS jobs,
       max(finished_at) AS last_at,
       min(finished_at) AS first_at,
       (array_agg(id ORDER BY finished_at DESC, id DESC))[1] AS example_id,
       task_jobs,
       is_sampled,
       is_sampled AND task_last_at > max(finished_at) AS may_have_newer
  FROM job
  LEFT JOIN LATERAL ({_FINGERPRINT_SQL}) AS last ON TRUE
 GROUP BY task_path, fingerprint, task_jobs, task_last_at, is_sampled
"""


def group_sample(connection: Connection, span: Span, lookups: int) -> list[Group]:
    """
    Group a sample of *span*. Its tasks share the *lookups* equally, so that one can't hide another.

    Half of a task's share is its newest jobs. The other half is spread over the rest, so that an earlier cause shows.
    """
    return [Group(*row) for row in fetch(connection, SAMPLE_SQL, {**span.parameters, "lookups": lookups})]


# An example may have been requeued since it was counted, and have failed for another cause.
EXAMPLES_SQL = """
SELECT job.id, last.error_class, last.message
  FROM unnest(%(ids)s::bigint[], %(fingerprints)s::text[]) AS job (id, fingerprint)
 CROSS JOIN LATERAL (
        SELECT error_class, message
          FROM django_pgqueue_jobattempt
         WHERE job_id = job.id AND fingerprint = job.fingerprint
         ORDER BY claim_version DESC
         LIMIT 1
     ) AS last
"""


def errors_of(connection: Connection, ids: Sequence[int], fingerprints: Sequence[str]) -> dict[int, tuple[str, str]]:
    """Return the class and message of each job's last error with the corresponding fingerprint, by its ID."""
    rows = fetch(connection, EXAMPLES_SQL, {"ids": list(ids), "fingerprints": list(fingerprints)})
    return {job_id: (error_class, message) for job_id, error_class, message in rows}


ERROR_CLASSES_SQL = """
SELECT last.error_class
  FROM (
    SELECT id
      FROM django_pgqueue_job
     WHERE status = 'failed'
     ORDER BY finished_at DESC, id DESC
     LIMIT %(jobs)s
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


def error_classes(connection: Connection, jobs: int) -> list[str]:
    """Return the distinct error classes of the newest *jobs* dead letters."""
    return [error_class for (error_class,) in fetch(connection, ERROR_CLASSES_SQL, {"jobs": jobs})]
