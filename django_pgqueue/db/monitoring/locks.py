"""
Find out which sessions are waiting for locks, and which sessions block them.

Unless the role is a member of ``pg_read_all_stats``, it sees only the pid and name of other roles' sessions; their
state and age are ``None``. Query texts are never read.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from django_pgqueue.core.names import IS_BELL_SESSION_SQL
from django_pgqueue.db.base import Connection, fetch


class Session(NamedTuple):
    """A server session. *seconds* is the age of its transaction. A *pid* of 0 denotes a prepared transaction."""

    pid: int
    application_name: str = ""
    state: str | None = None
    seconds: float | None = None


class Wait(NamedTuple):
    """The sessions named in *waiting* have been blocked for up to *seconds* by *holder*, the root blocker."""

    holder: Session
    waiting: list[str]
    seconds: float


# A worker's 'pgqueue bell' session waits for the advisory locks of `db.notifications` while another worker holds them,
# which is normal. No other worker session waits longer than half a second.
WAITS_SQL = f"""
WITH waiting AS MATERIALIZED (
    SELECT pid, min(waitstart) AS since
      FROM pg_locks
     WHERE NOT granted
       AND waitstart < clock_timestamp() - make_interval(secs => %(longer_than)s::float8)
     GROUP BY pid
     LIMIT 1000
)
SELECT waiting.pid, session.application_name, EXTRACT(EPOCH FROM clock_timestamp() - waiting.since)::float8,
       pg_blocking_pids(waiting.pid)
  FROM waiting
  JOIN pg_stat_activity AS session USING (pid)
 WHERE session.datname = current_database()
   AND NOT {IS_BELL_SESSION_SQL}
 ORDER BY waiting.since
"""


def waits(connection: Connection, longer_than: float) -> list[Wait]:
    """Return the lock waits of more than *longer_than* seconds, grouped by root blocker, most waiters first."""
    rows = fetch(connection, WAITS_SQL, {"longer_than": longer_than})
    if not rows:
        return []
    blockers = {pid: pids for pid, _, _, pids in rows}
    found: dict[int, list[tuple[str, float]]] = {}
    for pid, name, seconds, _ in rows:
        for holder in _first_holders(pid, blockers):
            found.setdefault(holder, []).append((name, seconds))
    holders = {session.pid: session for session in sessions(connection, found)}
    result = [
        Wait(holders.get(pid, Session(pid)), [name for name, _ in waiting], max(seconds for _, seconds in waiting))
        for pid, waiting in found.items()
    ]
    return sorted(result, key=lambda wait: -len(wait.waiting))


# Only ACCESS EXCLUSIVE blocks reads. A pending request for it does so too, because later requests queue behind it.
LOCKERS_SQL = """
SELECT COALESCE(pid, 0),
       bool_or(mode = 'AccessExclusiveLock' AND relation IN (
           SELECT oid FROM pg_class WHERE starts_with(relname, 'django_pgqueue_') AND pg_table_is_visible(oid)
       )),
       CASE WHEN bool_and(granted) THEN '{}' ELSE pg_blocking_pids(pid) END
  FROM pg_locks
 WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
    OR NOT granted
 GROUP BY pid
"""


def table_lockers(connection: Connection) -> list[Session]:
    """Return the root blockers that keep other sessions from reading the queue's tables."""
    rows = fetch(connection, LOCKERS_SQL, {})
    blockers = {pid: pids for pid, _, pids in rows if pids}
    lockers = [pid for pid, is_locker, _ in rows if is_locker]
    pids = {holder for pid in lockers for holder in (_first_holders(pid, blockers) if pid in blockers else {pid})}
    return sessions(connection, pids)


SESSIONS_SQL = """
SELECT pid, application_name, state, EXTRACT(EPOCH FROM clock_timestamp() - xact_start)::float8
  FROM pg_stat_activity
 WHERE pid = ANY(%(pids)s::int[])
"""


def sessions(connection: Connection, pids: Collection[int]) -> list[Session]:
    """Return the current state of those of the sessions *pids* that still exist."""
    fetch(connection, "SELECT pg_stat_clear_snapshot()", {})  # a transaction would otherwise reuse its first reading
    found = [Session(*row) for row in fetch(connection, SESSIONS_SQL, {"pids": list(pids)})]
    return [*found, *([Session(0)] if 0 in pids else [])]


def _first_holders(pid: int, blockers: dict[int, Sequence[int]]) -> Iterable[int]:
    """Return the root blockers of *pid*: the sessions in its wait chain that are not blocked themselves."""
    seen: set[int] = set()
    to_visit = [*blockers[pid]]
    holders: set[int] = set()
    while to_visit:
        blocker = to_visit.pop()
        if blocker not in seen:
            seen.add(blocker)
            if blocker in blockers:
                to_visit += blockers[blocker]
            else:
                holders.add(blocker)
    return holders
