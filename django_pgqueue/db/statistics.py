"""
What `stats` reads: what workers have counted, and what is in the queues now.

A worker appends one row for a minute, and none for a minute in which nothing has ended. Some time later the rows of all
workers are folded: into one for each minute, then for a quarter, then for an hour. So reading a day takes as long for
fifty workers as for one. Rows are only ever added up, so it does no harm if a step has two.

The views ``django_pgqueue_queues_now`` and ``django_pgqueue_ended`` are in ``sql/views_2.sql``.

The running totals behind the counters of the metrics page.

A counter must never fall, but rows of figures are merged, cut to the busiest tasks, and deleted. So before that happens
they are added to the one row of ``django_pgqueue_totals``, which covers all figures before its ``until``. A reader adds
the later rows in the same way, and gets the same values before and after.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from django_pgqueue.core.counters import TaskCounters, Totals

from . import statistics
from .base import Connection, change, fetch
from .paused_queues import BY_OUTAGE

COUNT_LIMIT = 10_000  # counts of rows stop there, also in the view

# Old rows are deleted along with it, once they are in the totals. Another worker may do the same at this moment.
APPEND_SQL = """
WITH forgotten AS (
    DELETE FROM django_pgqueue_figures
     WHERE id = ANY(ARRAY(
            SELECT id
              FROM django_pgqueue_figures
             WHERE at < (SELECT LEAST(clock_timestamp() - interval '28 days', max(until)) FROM django_pgqueue_totals)
             ORDER BY at
             LIMIT 1000
               FOR UPDATE SKIP LOCKED
           ))
)
INSERT INTO django_pgqueue_figures (at, step, tasks)
VALUES (clock_timestamp(), 0, %(tasks)s::jsonb)
RETURNING id
"""

# One worker at a time folds; the others get no row. No append that is still uncommitted is as old as this whole minute.
FOLD_UNTIL_SQL = """
SELECT floor(date_part('epoch', clock_timestamp()) / 60) * 60 - 120
 WHERE pg_try_advisory_xact_lock('django_pgqueue_figures'::regclass::oid::int, 0)
"""

# `stats` reads minutes of the last two hours, and quarters of the last two days.
FOLDABLE_SQL = """
SELECT id, date_part('epoch', at), target.step, tasks::text
  FROM django_pgqueue_figures AS figures
 CROSS JOIN LATERAL (
        SELECT CASE WHEN at < clock_timestamp() - interval '49 hours' THEN 3600
                    WHEN at < clock_timestamp() - interval '135 min' THEN 900
                    ELSE 60 END
      ) AS target(step)
 WHERE figures.step < target.step
   AND at < to_timestamp(%(until)s::float8)
 ORDER BY at
 LIMIT 1000
"""

FOLD_SQL = """
WITH folded AS (
    DELETE FROM django_pgqueue_figures WHERE id = ANY(%(ids)s::bigint[])
)
INSERT INTO django_pgqueue_figures (at, step, tasks)
SELECT to_timestamp(at), step, tasks
  FROM unnest(%(at)s::float8[], %(steps)s::int[], %(tasks)s::jsonb[]) AS folded(at, step, tasks)
RETURNING id
"""

SINCE_SQL = """
SELECT date_part('epoch', at), tasks::text
  FROM django_pgqueue_figures
 WHERE at >= to_timestamp(%(since)s::float8)
 ORDER BY at
"""

QUEUES_NOW_SQL = """
SELECT queue_name, due, oldest_seconds, running, dead_letters, date_part('epoch', last_dead_letter_at), blocked
  FROM django_pgqueue_queues_now
"""

# A worker serves all queues if it names none. One of the first release does not say which it serves.
SERVED_SQL = """
WITH paused AS (
    SELECT queue_name, paused_by = %(by_outage)s AS is_outage
      FROM django_pgqueue_pause
     WHERE until IS NULL OR until > clock_timestamp()
)
SELECT queue.name,
       (
        SELECT COALESCE(sum(concurrency), 0)::int
          FROM django_pgqueue_worker
         WHERE seen_at > clock_timestamp() - interval '30 s'
           AND (serves IS NULL
                OR (serves -> 'named' = '[]' OR serves -> 'named' ? queue.name)
                   AND NOT serves -> 'excluded' ? queue.name)
       ),
       queue.name IN (SELECT queue_name FROM paused WHERE NOT is_outage),
       queue.name IN (SELECT queue_name FROM paused WHERE is_outage)
  FROM (
        SELECT unnest(%(names)s::text[])
        UNION
        SELECT queue_name FROM paused
       ) AS queue(name)
 ORDER BY queue.name COLLATE "C"
"""

# The dead letters that still are there, counted by the step in which they were made.
FAILED_SQL = """
SELECT queue_name, task_path, floor(date_part('epoch', finished_at) / %(step)s)::bigint, count(*)
  FROM (
    SELECT queue_name, task_path, finished_at
      FROM django_pgqueue_job
     WHERE status = 'failed'
       AND finished_at >= to_timestamp(%(since)s::float8)
       AND finished_at <= (SELECT clock_timestamp())
     ORDER BY finished_at DESC, id DESC
     LIMIT 10000
  ) AS last
 GROUP BY 1, 2, 3
"""


def append(connection: Connection, figures: TaskCounters) -> None:
    """Append what a worker has counted since its last row."""
    fetch(connection, APPEND_SQL, {"tasks": figures.to_json()})


def roll_up(connection: Connection) -> None:
    """Add the rows that are old enough to the totals and fold them, in the open transaction."""
    if not (locked := fetch(connection, FOLD_UNTIL_SQL, {})):
        return
    [(until,)] = locked
    statistics.advance(connection, until)
    rows = fetch(connection, FOLDABLE_SQL, {"until": until})
    folded: dict[tuple[int, int], TaskCounters] = defaultdict(TaskCounters)
    for _, at, step, tasks in rows:
        folded[int(at // step) * step, step].add_json(tasks)
    if rows:
        parameters = {
            "ids": [row[0] for row in rows],
            "at": [at for at, _ in folded],
            "steps": [step for _, step in folded],
            "tasks": [figures.to_json() for figures in folded.values()],
        }
        fetch(connection, FOLD_SQL, parameters)


def clock(connection: Connection) -> float:
    """Return the time by the database's clock, in seconds since 1970, as all moments here."""
    return fetch(connection, "SELECT date_part('epoch', clock_timestamp())", {})[0][0]


def appended_since(connection: Connection, since: float) -> list[tuple[float, str]]:
    """Return when each row was appended, and its figures as JSON; the oldest first."""
    return fetch(connection, SINCE_SQL, {"since": since})


class QueueNow(NamedTuple):
    """
    What is in a queue. Each count stops at COUNT_LIMIT.

    The first of the *due* jobs has been available for *oldest_seconds*.
    """

    queue_name: str
    due: int
    oldest_seconds: float | None
    running: int
    dead_letters: int
    last_dead_letter_at: float | None
    blocked: int


def queues_now(connection: Connection) -> list[QueueNow]:
    """Return every queue that has waiting or running jobs, or dead letters."""
    return [QueueNow(*row) for row in fetch(connection, QUEUES_NOW_SQL, {})]


def served(connection: Connection, queue_names: Sequence[str]) -> dict[str, tuple[int, bool, bool]]:
    """
    Return how many slots of live workers serve a queue, whether people have paused it, and whether it has an outage.

    The queues are those in *queue_names* and all that are paused, by name.
    """
    rows = fetch(connection, SERVED_SQL, {"names": list(queue_names), "by_outage": BY_OUTAGE})
    return {name: (slots, is_paused, has_outage) for name, slots, is_paused, has_outage in rows}


def failed_since(connection: Connection, since: float, step: int) -> list[tuple[str, str, int, int]]:
    """
    Return the dead letters that were made *since*: queue, task, number of the step, and how many.

    A step takes *step* seconds, and they are counted from 1970. If there are more than COUNT_LIMIT dead letters, the
    newest are counted.
    """
    return fetch(connection, FAILED_SQL, {"since": since, "step": step})


# One statement, so that both parts have one snapshot.
READ_SQL = """
SELECT NULL::float8 AS at, NULL::bigint AS id, tasks::text FROM django_pgqueue_totals
UNION ALL
SELECT date_part('epoch', at), id, tasks::text
  FROM django_pgqueue_figures
 WHERE at >= COALESCE((SELECT max(until) FROM django_pgqueue_totals), '-infinity')
   AND at < to_timestamp(%(until)s::float8)
 ORDER BY at NULLS FIRST, id
"""

WRITE_SQL = """
INSERT INTO django_pgqueue_totals AS old (id, until, tasks)
VALUES (1, to_timestamp(%(until)s::float8), %(tasks)s::jsonb)
    ON CONFLICT (id) DO UPDATE SET until = EXCLUDED.until, tasks = EXCLUDED.tasks WHERE old.until < EXCLUDED.until
"""


def read(connection: Connection, until: float = float("inf")) -> Totals:
    """Return the stored totals plus the later figures before *until*, in seconds since 1970."""
    totals = Totals()
    for at, _, tasks in fetch(connection, READ_SQL, {"until": until}):
        if at is None:
            totals = Totals(tasks)
        else:
            totals.add_json(tasks, at)
    return totals


def advance(connection: Connection, until: float) -> None:
    """Add the figures before *until* to the stored totals. Only one transaction at a time may do this."""
    change(connection, WRITE_SQL, {"until": until, "tasks": read(connection, until).to_json()})
