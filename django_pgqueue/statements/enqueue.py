"""
Insert jobs in the transaction that is open, and notify workers at its commit if they sleep.

A job with a key is inserted only if no live job of its task has that key. If another transaction has inserted such a
job and has not ended yet, the statement waits for it: after a rollback the key is free. Several keys are taken in their
own order, so that two callers with the same keys do not wait for each other.

When a waiting job has the key already, it is kept from starting until the caller's transaction ends. Otherwise it could
run without the data that this transaction writes, and no other job would run afterwards.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import islice
from typing import Any, NamedTuple

from ..conf import Notify
from ..keys import NO_KEYS, Keys, Lane
from .bell import RING, SOMEONE_SLEEPS, ring_for
from .database import CHANNEL, Connection, fetch, is_in_transaction

# Limits of one statement: how many jobs it inserts, and how long their arguments are together, because PostgreSQL
# limits the size of a JSON document.
BULK_ROWS = 5_000
BULK_CHARS = 8_000_000


class NewJob(NamedTuple):
    """
    A job to insert. *args* and *kwargs* are JSON texts. Without *run_after* it is available at once.

    *if_exists* is that of `Task`, and so are *delay* and *max_delay*, which are in seconds.
    """

    backend: str
    queue_name: str
    task_path: str
    args: str
    kwargs: str
    priority: int
    max_attempts: int
    run_after: datetime | None
    job_key: str | None = None
    lane: Lane | None = None
    if_exists: str = "keep"
    delay: float | None = None
    max_delay: float | None = None
    trace: str | None = None  # see `tracing`


class Inserted(NamedTuple):
    """
    The job that an enqueue has inserted, or the live job that holds its key: then *is_new* is False.

    *created_at* is in seconds since 1970 by the database's clock, because a number is read much faster than a datetime.
    """

    id: int
    created_at: float
    is_new: bool = True


# A *run_after* in the past becomes now, here and in the other inserts: claims begin at a floor (see `sweep`), and no
# job may appear below it.
INSERT_SQL = f"""
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority,
    available_at, created_at, attempts, max_attempts, claim_version
)
VALUES (
    %(backend)s, %(queue_name)s, %(task_path)s, %(args)s::jsonb, %(kwargs)s::jsonb, 'pending', %(priority)s,
    GREATEST(%(run_after)s::timestamptz, clock_timestamp()), clock_timestamp(), 0, %(max_attempts)s, 0
)
RETURNING id, date_part('epoch', created_at), {RING}
"""

# The same for most jobs: they are due at once, and NOTIFY is "asleep". PostgreSQL reads and plans each enqueue anew,
# which takes it longer than the insert.
INSERT_NOW_SQL = f"""
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority,
    available_at, created_at, attempts, max_attempts, claim_version
)
VALUES (
    %(backend)s, %(queue_name)s, %(task_path)s, %(args)s::jsonb, %(kwargs)s::jsonb, 'pending', %(priority)s,
    clock_timestamp(), clock_timestamp(), 0, %(max_attempts)s, 0
)
RETURNING id, date_part('epoch', created_at), CASE WHEN {SOMEONE_SLEEPS} THEN pg_notify('{CHANNEL}', queue_name) END
"""

# The ids rise in the order of the SELECT, so they can be sorted to match the calls. The arguments are two JSON
# documents, because PostgreSQL reads one long text much faster than an array of many short ones.
INSERT_MANY_SQL = f"""
WITH inserted AS (
    INSERT INTO django_pgqueue_job (
        backend, queue_name, task_path, args, kwargs, status, priority,
        available_at, created_at, attempts, max_attempts, claim_version
    )
    SELECT %(backend)s, %(queue_name)s, %(task_path)s, call.args, call.kwargs, 'pending', %(priority)s,
           GREATEST(%(run_after)s::timestamptz, (SELECT clock_timestamp())), (SELECT clock_timestamp()),
           0, %(max_attempts)s, 0
      FROM ROWS FROM (
               jsonb_array_elements(%(args)s::jsonb), jsonb_array_elements(%(kwargs)s::jsonb)
           ) WITH ORDINALITY AS call(args, kwargs, place)
     ORDER BY call.place
    RETURNING id, queue_name, available_at
), rung AS (
    SELECT {RING} FROM (SELECT queue_name, available_at FROM inserted LIMIT 1) AS any_of_them
)
SELECT array_agg(id ORDER BY id), (SELECT count(*) FROM rung) FROM inserted
"""


def _insert_with_key(status: str, lane_columns: str = "", lane_values: str = "") -> str:
    """
    Return the insert of a job that has a job key, or a lane, or both.

    On a conflict it does nothing, because an error would end the caller's transaction. The condition is that of the
    unique index.
    """
    return f"""
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, status, priority, job_key,{lane_columns}
    available_at, created_at, attempts, max_attempts, claim_version
)
VALUES (
    %(backend)s, %(queue_name)s, %(task_path)s, %(args)s::jsonb, %(kwargs)s::jsonb, '{status}', %(priority)s,
    %(job_key)s,{lane_values}
    GREATEST(
        %(run_after)s::timestamptz, clock_timestamp(), clock_timestamp() + make_interval(secs => %(delay)s::float8)
    ), clock_timestamp(), 0, %(max_attempts)s, 0
)
    ON CONFLICT (task_path, job_key)
          WHERE job_key IS NOT NULL AND status IN ('pending', 'blocked', 'held', 'running')
       DO NOTHING
RETURNING id, date_part('epoch', created_at), {RING}
"""


# It names no lanes, so new code can enqueue by job keys before the tables are migrated.
INSERT_WITH_KEY_SQL = _insert_with_key("pending")

INSERT_IN_LANE_SQL = _insert_with_key(
    "blocked",
    " lane, lane_limit, lane_rate, lane_seconds, lane_waits,",
    " %(lane)s, %(lane_limit)s, %(lane_rate)s, %(lane_seconds)s, %(lane_waits)s,",
)

# Many jobs that each have a lane, or none.
INSERT_MANY_IN_LANES_SQL = f"""
WITH inserted AS (
    INSERT INTO django_pgqueue_job (
        backend, queue_name, task_path, args, kwargs, status, priority, lane, lane_limit, lane_rate, lane_seconds,
        lane_waits, available_at, created_at, attempts, max_attempts, claim_version
    )
    SELECT %(backend)s, %(queue_name)s, %(task_path)s, call.args, call.kwargs,
           CASE WHEN call.lane IS NULL THEN 'pending' ELSE 'blocked' END, %(priority)s,
           call.lane, %(lane_limit)s::smallint, %(lane_rate)s::int, %(lane_seconds)s::float8, %(lane_waits)s::bool,
           GREATEST(%(run_after)s::timestamptz, (SELECT clock_timestamp())), (SELECT clock_timestamp()),
           0, %(max_attempts)s, 0
      FROM ROWS FROM (
               jsonb_array_elements(%(args)s::jsonb), jsonb_array_elements(%(kwargs)s::jsonb),
               unnest(%(lanes)s::text[])
           ) WITH ORDINALITY AS call(args, kwargs, lane, place)
     ORDER BY call.place
    RETURNING id, queue_name, available_at
), rung AS (
    SELECT {RING} FROM (SELECT queue_name, available_at FROM inserted LIMIT 1) AS any_of_them
)
SELECT array_agg(id ORDER BY id), (SELECT count(*) FROM rung) FROM inserted
"""

# Workers run jobs of one lane in the order of their ids, and keys are taken in another order than that of the calls. So
# the calls get their ids first.
IDS_SQL = """
SELECT id FROM pgqueue_job_ids(%(count)s::int) AS id ORDER BY id
"""

INSERT_MANY_WITH_KEYS_SQL = f"""
WITH inserted AS (
    INSERT INTO django_pgqueue_job (
        id, backend, queue_name, task_path, args, kwargs, status, priority, job_key, lane, lane_limit, lane_rate,
        lane_seconds, lane_waits, available_at, created_at, attempts, max_attempts, claim_version
    )
    SELECT call.id, %(backend)s, %(queue_name)s, %(task_path)s, call.args, call.kwargs,
           CASE WHEN call.lane IS NULL THEN 'pending' ELSE 'blocked' END, %(priority)s, call.job_key,
           call.lane, %(lane_limit)s::smallint, %(lane_rate)s::int, %(lane_seconds)s::float8, %(lane_waits)s::bool,
           GREATEST(%(run_after)s::timestamptz, (SELECT clock_timestamp())), (SELECT clock_timestamp()),
           0, %(max_attempts)s, 0
      FROM ROWS FROM (
               unnest(%(ids)s::bigint[]),
               jsonb_array_elements(%(args)s::jsonb), jsonb_array_elements(%(kwargs)s::jsonb),
               unnest(%(job_keys)s::text[]), unnest(%(lanes)s::text[])
           ) AS call(id, args, kwargs, job_key, lane)
     ORDER BY call.job_key COLLATE "C"
        ON CONFLICT (task_path, job_key)
              WHERE job_key IS NOT NULL AND status IN ('pending', 'blocked', 'held', 'running')
           DO NOTHING
    RETURNING id, job_key, queue_name, available_at
), rung AS (
    SELECT {RING} FROM (SELECT queue_name, available_at FROM inserted LIMIT 1) AS any_of_them
)
SELECT id, job_key, (SELECT count(*) FROM rung) FROM inserted
"""

HOLDERS_SQL = """
SELECT id, job_key, date_part('epoch', created_at)
  FROM django_pgqueue_job
 WHERE task_path = %(task_path)s
   AND job_key = ANY(%(job_keys)s::text[])
   AND status IN ('pending', 'blocked', 'held', 'running')
"""

# How long after it was due a job is still kept from starting. Without this limit, a key that is enqueued all the time
# would keep its job from ever running.
KEPT_SECONDS = 5

# Lock the pending jobs until the commit, so that claims pass over them. A row that cannot be locked is being claimed.
# Workers may have passed over jobs that are due by now, so they are notified. Those that are due only later than
# KEPT_SECONDS from now need no notification, because few transactions last that long.
KEEP_SQL = f"""
WITH kept AS MATERIALIZED (
    SELECT queue_name, available_at
      FROM django_pgqueue_job
     WHERE id = ANY(%(ids)s::bigint[])
       AND status COLLATE "C" IN ('pending', 'blocked')
       AND available_at > clock_timestamp() - interval '{KEPT_SECONDS} s'
       FOR SHARE SKIP LOCKED
), soon AS (
    SELECT queue_name, available_at
      FROM kept
     WHERE available_at < clock_timestamp() + interval '{KEPT_SECONDS} s'
)
{ring_for("soon", RING)}
"""


# The newest call takes the place of that of a job which has not started since it was enqueued or requeued. The job goes
# back into its line, because it may be due later now. A claim that comes first wins: the row is checked again under its
# lock.
#
# A job that is overdue stays so: otherwise one that is replaced all the time would never be first in a busy queue. With
# another priority it becomes due now, because claims begin at a floor for each priority (see `sweep`).
REPLACE_SQL = f"""
WITH replaced AS (
    UPDATE django_pgqueue_job
       SET args = %(args)s::jsonb,
           kwargs = %(kwargs)s::jsonb,
           priority = %(priority)s,
           status = CASE WHEN status = 'held' THEN 'held'
                         WHEN %(lane)s::text IS NULL THEN 'pending'
                         ELSE 'blocked' END,
           lane = %(lane)s,
           lane_limit = %(lane_limit)s,
           lane_rate = %(lane_rate)s,
           lane_seconds = %(lane_seconds)s,
           lane_waits = %(lane_waits)s,
           available_at = GREATEST(
               CASE WHEN priority = %(priority)s THEN LEAST(available_at, clock_timestamp())
                    ELSE clock_timestamp() END,
               %(run_after)s::timestamptz,
               LEAST(
                   clock_timestamp() + make_interval(secs => %(delay)s::float8),
                   created_at + make_interval(secs => %(max_delay)s::float8)
               )
           )
     WHERE task_path = %(task_path)s
       AND job_key = %(job_key)s
       AND status IN ('pending', 'blocked', 'held', 'running')
       AND started_at IS NULL
    RETURNING id, created_at, queue_name, available_at
), rung AS ({ring_for("replaced", RING)})
SELECT id, date_part('epoch', created_at), (SELECT count(*) FROM rung) FROM replaced
"""


def insert_job(connection: Connection, job: NewJob, notify: Notify = "asleep") -> Inserted:
    """
    Insert one job. If a live job of the task holds its key, do what *if_exists* says, and return that one instead.

    If that one waits, it does not start before the caller's transaction ends; see KEPT_SECONDS.
    """
    parameters = _parameters(job, notify, job.args, job.kwargs)
    if job.job_key is None and job.lane is None:
        insert_sql = INSERT_NOW_SQL if job.run_after is None and notify == "asleep" else INSERT_SQL
        [(job_id, created_at, _)] = fetch(connection, _traced(job, insert_sql), parameters)
        return Inserted(job_id, created_at)
    parameters |= {**Keys(job.job_key, job.lane).columns, "delay": job.delay, "max_delay": job.max_delay}
    insert_sql = INSERT_WITH_KEY_SQL if job.lane is None else INSERT_IN_LANE_SQL
    while True:
        for job_id, created_at, _ in fetch(connection, _traced(job, insert_sql), parameters):
            return Inserted(job_id, created_at)
        assert job.job_key is not None  # otherwise there is no conflict
        # Only a new statement sees a holder that was committed while the insert waited for it.
        if job.if_exists in ("replace", "debounce"):
            for job_id, created_at, _ in fetch(connection, _traced(job, REPLACE_SQL), parameters):
                return Inserted(job_id, created_at, is_new=False)
        for job_id, _, created_at in _holders(connection, job, [job.job_key], notify):
            return Inserted(job_id, created_at, is_new=False)
        # The holder has ended in between: the key is free.


def insert_jobs(
    connection: Connection,
    template: NewJob,
    calls: Sequence[tuple[str, str]],
    notify: Notify = "asleep",
    lanes: Sequence[Lane | None] = (),
) -> list[int]:
    """
    Insert one pending job like *template* for each pair of JSON texts in *calls*.

    *lanes* has the lane of each call, or is empty; they differ in nothing but their names. Return the ids in the order
    of *calls*. To be called in a transaction, because many jobs take several statements.
    """
    any_lane = next(filter(None, lanes), None)
    names = iter([lane and lane.name for lane in lanes])
    ids: list[int] = []
    for part in _parts(calls):
        parameters = _parameters(template, notify, *_documents(part))
        if any_lane is None:
            [(inserted, _)] = fetch(connection, _traced(template, INSERT_MANY_SQL), parameters)
        else:
            parameters |= {**Keys(lane=any_lane).columns, "lanes": list(islice(names, len(part)))}
            [(inserted, _)] = fetch(connection, _traced(template, INSERT_MANY_IN_LANES_SQL), parameters)
        ids += inserted
    return ids


def take_ids(connection: Connection, count: int) -> list[int]:
    """Return *count* ids for new jobs, in ascending order."""
    return [job_id for (job_id,) in fetch(connection, IDS_SQL, {"count": count})]


class KeyedCall(NamedTuple):
    """One of many jobs to insert: its *id*, the JSON texts of its arguments, and its keys."""

    id: int
    texts: tuple[str, str]
    keys: Keys = NO_KEYS


def insert_jobs_with_keys(
    connection: Connection, template: NewJob, calls: Sequence[KeyedCall], notify: Notify = "asleep"
) -> dict[str, int] | None:
    """
    Insert a job like *template* for each of *calls*, but for those whose job key a live job or an earlier call has.

    Return the id of the job that now has each key, or ``None`` if the holder of one has ended in between. To take that
    key now would break the order in which keys are taken, so the caller rolls back and tries all of them again.
    """
    ids: dict[str, int] = {}
    rest = iter(ordered := sorted(calls, key=lambda call: (call.keys.job_key or "", call.id)))
    any_lane = next((call.keys.lane for call in calls if call.keys.lane), None)
    for part in _parts([call.texts for call in ordered]):
        taken = list(islice(rest, len(part)))
        keys = [call.keys.job_key for call in taken]
        parameters = {
            **_parameters(template, notify, *_documents(part)),
            **Keys(lane=any_lane).columns,
            "ids": [call.id for call in taken],
            "job_keys": keys,
            "lanes": [call.keys.lane and call.keys.lane.name for call in taken],
        }
        ids |= {
            key: job_id
            for job_id, key, _ in fetch(connection, _traced(template, INSERT_MANY_WITH_KEYS_SQL), parameters)
            if key
        }
        if held := [key for key in dict.fromkeys(keys) if key and key not in ids]:
            ids |= {key: job_id for job_id, key, _ in _holders(connection, template, held, notify)}
            if any(key not in ids for key in held):
                return None
    return ids


def _holders(connection: Connection, job: NewJob, job_keys: list[str], notify: Notify) -> list[tuple[int, str, float]]:
    """
    Return the id, the key and the moment of creation of each live job of the same task that has one of *job_keys*.

    In a transaction, those that wait are kept from starting.
    """
    holders = fetch(connection, HOLDERS_SQL, {"task_path": job.task_path, "job_keys": job_keys})
    if holders and is_in_transaction(connection):
        fetch(connection, KEEP_SQL, {"ids": [job_id for job_id, _, _ in holders], "notify": notify})
    return holders


def _parameters(job: NewJob, notify: Notify, args: str, kwargs: str) -> dict[str, Any]:
    return {
        "backend": job.backend,
        "queue_name": job.queue_name,
        "task_path": job.task_path,
        "args": args,
        "kwargs": kwargs,
        "priority": job.priority,
        "run_after": job.run_after,
        "max_attempts": job.max_attempts,
        "notify": notify,
        "trace": job.trace,
    }


def _traced(job: NewJob, sql: str) -> str:
    """
    Return *sql*, which inserts or replaces jobs, so that it also writes the trace of *job*.

    Most projects trace nothing, and their statements stay as they are.
    """
    if job.trace is None:
        return sql
    sql = sql.replace("claim_version\n", "claim_version, trace\n", 1)
    sql = sql.replace("%(max_attempts)s, 0\n", "%(max_attempts)s, 0, %(trace)s\n", 1)
    return sql.replace("SET args = ", "SET trace = %(trace)s, args = ", 1)


def _documents(calls: Sequence[tuple[str, str]]) -> tuple[str, str]:
    """Return the arguments of all *calls* as one JSON array, and their keyword arguments as another."""
    return f"[{','.join([args for args, _ in calls])}]", f"[{','.join([kwargs for _, kwargs in calls])}]"


def _parts(calls: Sequence[tuple[str, str]]) -> Iterator[Sequence[tuple[str, str]]]:
    """Cut *calls* into parts of up to BULK_ROWS, and of no more than BULK_CHARS unless one alone is larger."""
    start = chars = 0
    for place, (args, kwargs) in enumerate(calls):
        size = len(args) + len(kwargs)
        if place > start and (place - start == BULK_ROWS or chars + size > BULK_CHARS):
            yield calls[start:place]
            start, chars = place, 0
        chars += size
    if calls:
        yield calls[start:]
