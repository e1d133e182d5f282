"""
Conditional notification: send NOTIFY only when a worker is asleep.

PostgreSQL serializes the commits of transactions that notify, so notifying on every enqueue would limit the commit
rate. Advisory locks show whether a notification is needed:

- Before a worker sleeps, it takes its queue's lock exclusively, at session level. Then it scans for jobs once more.
- A statement that makes jobs pending tries the same lock in shared mode, at transaction level, and notifies if that
  fails.

A transaction that got the lock holds it until it commits, so no worker can fall asleep while an unannounced job is
uncommitted. The worker's last scan finds whatever was committed before it got the lock. Rolling back to a savepoint
releases the lock only if it also undoes the jobs enqueued since, so the lock still covers every uncommitted job.

An advisory lock is identified by two integers. The first is the OID of the job table on the ``search_path``, so each
schema has its own locks. The second, called the *key* here, is one of 64 hash buckets of the queue name, or ANY_KEY for
workers that cannot list their queues. `worker_locks` has the statements with which a worker takes them.
"""

from .base import CHANNEL

HANDOVER_CHANNEL = "django_pgqueue_handover"  # no payload: a worker has released its locks, or got an awaited one
FIRST_LEADER_KEY = 1_000  # leader locks use the keys from here up
ANY_KEY = 64  # the key for workers that serve all queues, all but some, or many

SOON_SECONDS = 4_500  # the maximum POLL_SECONDS plus jitter

TABLE = "'django_pgqueue_job'::regclass::oid::int"
KEY = "int4and(hashtext(queue_name), 63)"  # looking up the operator & costs a new session 4% of an enqueue
IS_WORKER_ASLEEP = f"""NOT (pg_try_advisory_xact_lock_shared({TABLE}, {KEY})
               AND pg_try_advisory_xact_lock_shared({TABLE}, {ANY_KEY}))"""


def _notify_sql(notify: str) -> str:
    """
    Return an SQL expression that notifies workers, if necessary, of a row with *queue_name* and *available_at*.

    *notify* is the NOTIFY option as an SQL expression. Jobs due after SOON_SECONDS need no notification, because every
    worker polls before then.
    """
    return f"""
CASE WHEN {notify} <> 'never'
      AND available_at < clock_timestamp() + interval '{SOON_SECONDS} s'
      AND ({notify} = 'always' OR {IS_WORKER_ASLEEP})
     THEN pg_notify('{CHANNEL}', queue_name) END
"""


NOTIFY = _notify_sql("%(notify)s::text")
# For the workers' statements, which do not know the option. If it is "never", no worker takes a lock, so this sends
# nothing.
NOTIFY_IF_ASLEEP = _notify_sql("'asleep'")


def notify_queues_sql(name: str, expression: str = NOTIFY_IF_ASLEEP) -> str:
    """Return a query that notifies once per queue in the CTE *name*. Rows without *available_at* are ignored."""
    return f"""
    SELECT {expression}
      FROM (SELECT queue_name, min(available_at) AS available_at FROM {name} GROUP BY queue_name) AS changed
"""
