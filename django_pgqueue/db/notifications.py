"""
Notify workers that sleep, and only those.

PostgreSQL lets transactions that notify commit one after the other. If every enqueue notified, everyone who commits
would pay for it. So there are advisory locks that tell whether anyone sleeps:

- A worker that is about to sleep takes the lock of its queue, exclusive, for its session. Then it looks for jobs again.
- A statement that makes jobs pending tries the same lock, shared, for its transaction, and notifies if it fails to get
  it.

A transaction that got the lock keeps it until its commit, so no worker can fall asleep while a job is in flight that
nobody was told of. What was committed before the worker got the lock is found by its last look. Rolling back to a
savepoint gives the lock back only if that also takes back the jobs enqueued since, so the lock still covers every job
in flight.

An advisory lock has two numbers. The first is the OID of the jobs' table as ``search_path`` finds it, so the queues of
another schema have locks of their own. The second, here called its *key*, is one of 64 for the queue, by its hash, or
ANY_KEY for workers that wait for jobs of more queues than they can name.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple

from .base import CHANNEL, Connection, execute, fetch

HANDOVER_CHANNEL = "django_pgqueue_handover"  # says, without a payload, that a worker has let its locks go
FIRST_LEADER_KEY = 1_000  # the leaders' locks have this key and those above it
ANY_KEY = 64  # the key for workers that serve all queues, all but some, or many

SOON_SECONDS = 4_500  # the longest POLL_SECONDS with the jitter that workers add to it

TABLE = "'django_pgqueue_job'::regclass::oid::int"
KEY = "hashtext(queue_name) & 63"
SOMEONE_SLEEPS = f"""NOT (pg_try_advisory_xact_lock_shared({TABLE}, {KEY})
               AND pg_try_advisory_xact_lock_shared({TABLE}, {ANY_KEY}))"""


def _ring(notify: str) -> str:
    """
    Return an expression that notifies, if need be, of a row with *queue_name* and *available_at*.

    *notify* is the option NOTIFY, in SQL. Jobs that are due later than SOON_SECONDS need no notification, because every
    worker looks by itself before that.
    """
    return f"""
CASE WHEN {notify} <> 'never'
      AND available_at < clock_timestamp() + interval '{SOON_SECONDS} s'
      AND ({notify} = 'always' OR {SOMEONE_SLEEPS})
     THEN pg_notify('{CHANNEL}', queue_name) END
"""


NOTIFY = _ring("%(notify)s::text")
# For statements of workers, which do not know the option. If it is "never", no worker takes a lock, and this notifies
# nobody.
NOTIFY_IF_ASLEEP = _ring("'asleep'")


def notify_queues_sql(name: str, ring: str = NOTIFY_IF_ASLEEP) -> str:
    """Return a query that rings once for each queue in the CTE *name*, not counting rows without *available_at*."""
    return f"""
    SELECT {ring}
      FROM (SELECT queue_name, min(available_at) AS available_at FROM {name} GROUP BY queue_name) AS changed
"""


KEYS_SQL = f"""
SELECT DISTINCT {KEY} AS key
  FROM unnest(%(queue_names)s::text[]) AS queue_name
 ORDER BY key
"""

# If an exclusive lock cannot be had but a shared one can, enqueues in flight hold it.
TRY_SQL = f"""
WITH lead AS MATERIALIZED (
    SELECT %(leads)s::bool OR pg_try_advisory_lock({TABLE}, %(lead_key)s::int) AS is_ours
)
SELECT is_ours, key,
       CASE WHEN NOT is_ours THEN 'theirs'
            WHEN pg_try_advisory_lock({TABLE}, key) THEN 'ours'
            WHEN pg_try_advisory_xact_lock_shared({TABLE}, key) THEN 'in flight'
            ELSE 'theirs' END
  FROM lead, unnest(%(keys)s::int[]) AS key
"""

WAIT_SQL = f"SELECT pg_advisory_lock({TABLE}, {{key}})"

# First the locks, then the notification: workers that hear it find the locks free.
LET_GO_SQL = """
SELECT pg_advisory_unlock_all(), CASE WHEN %(hand_over)s::bool THEN pg_notify(%(channel)s, '') END
"""

# By default a server keeps the session of a client that has vanished for hours, and with it the locks.
KEEPALIVE_SQL = """
SET tcp_keepalives_idle = 10;
SET tcp_keepalives_interval = 5;
SET tcp_keepalives_count = 3;
SET tcp_user_timeout = 30000
"""

IDENTITY_SQL = """
SELECT pid, backend_start
  FROM pg_stat_activity
 WHERE pid = pg_backend_pid()
"""

END_SQL = """
SELECT pg_terminate_backend(pid, 1000)
  FROM pg_stat_activity
 WHERE pid = %(pid)s
   AND backend_start = %(backend_start)s
"""


class Tried(NamedTuple):
    """
    What came of trying locks. *leads* says whether the leader's lock is ours, *ours* are the keys of the others we got.

    Those *in_flight* are held only by enqueues, which are over soon, so it is worth waiting for them.
    """

    leads: bool
    ours: set[int]
    in_flight: list[int]


def resolve_keys(connection: Connection, queue_names: Sequence[str]) -> list[int]:
    """Return the keys of the locks of *queue_names*, ascending."""
    return [key for (key,) in fetch(connection, KEYS_SQL, {"queue_names": list(queue_names)})]


def prepare(connection: Connection) -> tuple[int, datetime]:
    """Let the server notice soon if this client has vanished. Return what identifies the session to `end_session`."""
    execute(connection, KEEPALIVE_SQL)
    [(pid, backend_start)] = _fetch_as_itself(connection, IDENTITY_SQL, {})
    return pid, backend_start


def _fetch_as_itself(connection: Connection, sql: str, parameters: dict[str, Any]) -> list[tuple]:
    """
    Run *sql* as the role that has logged in, whatever role the session has assumed since, and return its rows.

    Sessions belong to that role. Other roles can neither see when they began nor end them.
    """
    execute(connection, "BEGIN; SET LOCAL ROLE NONE")
    rows = fetch(connection, sql, parameters)
    execute(connection, "COMMIT")
    return rows


def table_of(connection: Connection) -> int:
    """Return the OID of the jobs' table, the first number of all locks."""
    [(table,)] = fetch(connection, f"SELECT {TABLE}", {})
    return table


def end_session(connection: Connection, session: tuple[int, datetime]) -> None:
    """End *session*, as `prepare` returned it, if the server still has it. Its locks end with it."""
    pid, backend_start = session
    _fetch_as_itself(connection, END_SQL, {"pid": pid, "backend_start": backend_start})


def try_locks(connection: Connection, leads: bool, lead_key: int, keys: Sequence[int]) -> Tried:
    """
    Try to become the leader by the lock *lead_key*, unless the session *leads* already, and then try those of *keys*.

    Do not try a lock that the session has already: it would have to be let go of twice.
    """
    rows = fetch(connection, TRY_SQL, {"leads": leads, "lead_key": lead_key, "keys": list(keys)})
    return Tried(
        leads=any(is_ours for is_ours, _, _ in rows),
        ours={key for _, key, state in rows if state == "ours"},
        in_flight=[key for _, key, state in rows if state == "in flight"],
    )


def release_locks(connection: Connection, *, hand_over: bool) -> None:
    """Let go of all locks of the session. To *hand_over*, also tell the workers that wait for them."""
    fetch(connection, LET_GO_SQL, {"hand_over": hand_over, "channel": HANDOVER_CHANNEL})
