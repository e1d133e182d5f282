"""
Reserve turns of a `Quota`, and pause it.

Each unit that a call reserves moves *free_at* on by the period divided by the rate. A call starts when the units before
it are spent, or earlier by what the burst allows. This is the generic cell rate algorithm.

A pause moves every reservation back by its length, so they keep their order and spacing. Their callers are asleep, and
find out how far by comparing *paused_seconds* with its value when they reserved.

A job that would wait too long reserves nothing. It is told when its turn is likely to come, and *snoozed_until* moves
on for the next such job.

The functions that take *run* pass it one statement at a time. It commits the statement and returns its rows.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

from .base import Connection, fetch
from .pruning import Pruned

IDLE_SECONDS = 3_600.0  # before a row is pruned
_MAX_BACKLOG_SECONDS = "1e9"  # about 30 years, which keeps *snoozed_until* within the range of a timestamp

Run = Callable[[str, dict[str, Any]], list[tuple]]


class Limit(NamedTuple):
    """The quota *name* allows *units* per *period* seconds, and *burst* of them at once."""

    name: str
    units: int
    period: float
    burst: int


class Turn(NamedTuple):
    """
    The result of `reserve`. The call may start in *wait* seconds, unless that is too long and nothing *is_reserved*.

    In that case, the jobs that were snoozed earlier will have had their turns in *backlog* seconds.
    """

    is_reserved: bool
    wait: float
    backlog: float
    starts_at: float  # a Unix time on the database's clock
    paused_seconds: float


# The numbers are seconds from now, and the clock is read once the row is locked. If the rate has changed, the callers
# that are waiting keep their turns, and the time after the last of them is scaled.
RESERVE_SQL = f"""
WITH locked AS MATERIALIZED (
    SELECT * FROM django_pgqueue_quotastate WHERE name = %(name)s FOR NO KEY UPDATE
), timed AS MATERIALIZED (
    SELECT *, clock_timestamp() AS now, %(unit)s::float8 * units / period_seconds AS scale FROM locked
), turn AS (
    SELECT id, now, free, wait, backlog, wait <= %(max_wait)s::float8 AS is_reserved
      FROM timed,
           GREATEST(date_part('epoch', booked_until - now), 0) AS booked,
           LEAST(GREATEST(date_part('epoch', free_at - now) - booked, 0) * scale, %(period)s::float8) AS unspent,
           LATERAL (SELECT booked + unspent AS free) AS next,
           GREATEST(booked, free - %(head_start)s::float8) AS wait,
           GREATEST(booked + (date_part('epoch', snoozed_until - now) - booked) * scale, wait) AS backlog
)
UPDATE django_pgqueue_quotastate AS quota
   SET units = %(units)s,
       period_seconds = %(period)s,
       booked_until = CASE WHEN is_reserved THEN now + wait * interval '1s' ELSE booked_until END,
       free_at = now + (free + CASE WHEN is_reserved THEN %(seconds)s::float8 ELSE 0 END) * interval '1s',
       snoozed_until = now + interval '1s' * LEAST(
           backlog + CASE WHEN is_reserved OR backlog >= wait + %(horizon)s::float8 THEN 0 ELSE %(seconds)s::float8 END,
           {_MAX_BACKLOG_SECONDS}
       )
  FROM turn
 WHERE quota.id = turn.id
RETURNING is_reserved, wait, backlog, date_part('epoch', now) + wait, paused_seconds,
          -- Don't keep the row locked while the commit waits for the disk. A crash only forgets a few reservations.
          set_config('synchronous_commit', 'off', true)
"""


def reserve(run: Run, limit: Limit, cost: float, max_wait: float, horizon: float) -> Turn:
    """
    Reserve *cost* units if they are available within *max_wait* seconds.

    Otherwise add them to the backlog of snoozed jobs, unless that is already *horizon* seconds long.
    """
    unit = limit.period / limit.units
    parameters = limit._asdict() | {
        "unit": unit,
        "seconds": cost * unit,
        "head_start": max(limit.burst - cost, 0) * unit,
        "max_wait": max_wait,
        "horizon": horizon,
    }
    return Turn(*_update_or_create(run, RESERVE_SQL, parameters)[:-1])


CREATE_SQL = """
INSERT INTO django_pgqueue_quotastate (name, units, period_seconds, booked_until, free_at)
VALUES (%(name)s, %(units)s, %(period)s, clock_timestamp(), clock_timestamp())
    ON CONFLICT (name) DO NOTHING
RETURNING id
"""


def _update_or_create(run: Run, sql: str, parameters: dict[str, Any]) -> tuple:
    while not (rows := run(sql, parameters)):
        run(CREATE_SQL, parameters)
    return rows[0]


POSTPONED_SQL = """
SELECT GREATEST(%(starts_at)s::float8 + paused_seconds - %(paused_seconds)s::float8, date_part('epoch', paused_until))
           - date_part('epoch', clock_timestamp())
  FROM django_pgqueue_quotastate
 WHERE name = %(name)s AND paused_until IS NOT NULL
"""


def postponed(run: Run, name: str, turn: Turn | None = None) -> float:
    """Return how many more seconds a pause delays *turn*. Without a turn, return what is left of the pause."""
    parameters = {"name": name, "starts_at": turn and turn.starts_at, "paused_seconds": turn and turn.paused_seconds}
    rows = run(POSTPONED_SQL, parameters)
    return max(rows[0][0], 0.0) if rows else 0.0


PAUSE_SQL = """
UPDATE django_pgqueue_quotastate
   SET (paused_until, paused_seconds, booked_until, free_at) = (
        SELECT until,
               paused_seconds + added,
               GREATEST(booked_until, now) + added * interval '1s',
               GREATEST(free_at, now) + added * interval '1s'
          FROM clock_timestamp() AS now,
               GREATEST(paused_until, now + %(seconds)s::float8 * interval '1s') AS until,
               date_part('epoch', until - GREATEST(paused_until, now)) AS added
       )
 WHERE name = %(name)s
RETURNING id
"""


def pause(run: Run, limit: Limit, seconds: float) -> None:
    """Pause the quota for *seconds* from now, unless it is already paused for longer."""
    _update_or_create(run, PAUSE_SQL, limit._asdict() | {"seconds": seconds})


RESUME_SQL = """
UPDATE django_pgqueue_quotastate
   SET booked_until = clock_timestamp() + date_part('epoch', booked_until - paused_until) * interval '1s',
       free_at = clock_timestamp() + date_part('epoch', free_at - paused_until) * interval '1s',
       snoozed_until = NULL,
       paused_until = NULL
 WHERE name = %(name)s AND paused_until > clock_timestamp()
RETURNING id
"""


def resume(run: Run, name: str) -> bool:
    """End the pause of the quota *name*, and return whether it had one."""
    return bool(run(RESUME_SQL, {"name": name}))


PAUSED_SQL = """
SELECT name, date_part('epoch', paused_until - statement_timestamp())
  FROM django_pgqueue_quotastate
 WHERE paused_until > statement_timestamp()
 ORDER BY paused_until DESC
 LIMIT %(limit)s
"""


def longest_pauses(connection: Connection, limit: int) -> list[tuple]:
    """Return the name and the remaining seconds of up to *limit* paused quotas."""
    return fetch(connection, PAUSED_SQL, {"limit": limit})


# A paused quota is not free before its pause ends.
PRUNE_SQL = """
WITH scanned AS MATERIALIZED (
    SELECT id FROM django_pgqueue_quotastate WHERE id > %(after)s ORDER BY id LIMIT %(limit)s
), deleted AS (
    DELETE FROM django_pgqueue_quotastate
     WHERE id = ANY(ARRAY(
            SELECT id
              FROM django_pgqueue_quotastate
             WHERE id = ANY(ARRAY(SELECT id FROM scanned))
               AND free_at < statement_timestamp() - make_interval(secs => %(idle)s::float8)
               FOR UPDATE SKIP LOCKED
         ))
    RETURNING id
)
SELECT (SELECT count(*) FROM deleted), max(id), count(*) < %(limit)s FROM scanned
"""


def prune(connection: Connection, after: int, limit: int) -> Pruned:
    """Scan *limit* quotas after the id *after*, and delete those that have been idle for IDLE_SECONDS."""
    return Pruned(*fetch(connection, PRUNE_SQL, {"after": after, "limit": limit, "idle": IDLE_SECONDS})[0])


# For tests, which can't advance the database's clock. Without a name, it applies to all quotas.
SHIFT_SQL = """
UPDATE django_pgqueue_quotastate
   SET booked_until = booked_until - %(step)s::interval,
       free_at = free_at - %(step)s::interval,
       snoozed_until = snoozed_until - %(step)s::interval,
       paused_until = paused_until - %(step)s::interval
 WHERE name = COALESCE(%(name)s, name)
RETURNING id
"""
