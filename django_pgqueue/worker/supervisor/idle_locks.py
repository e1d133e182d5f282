"""
The locks that a worker holds while it sleeps, so that enqueues ring for it: see `db.notifications`.

There is one for each queue that the worker names, or one for all queues, and the lock of the *leader*. Of all workers
that serve the same queues, only the leader takes any other lock, and only the leader is woken by a notification.

    Another worker is the leader:     this worker takes no lock, and tries again later.
    A lock is free:                   the leader takes it.
    Another worker has a lock:        it sleeps, so enqueues ring. That is as good, since the leader hears it, too.
    Enqueues in flight have a lock:   the leader waits for it. Enqueues that come later ring already.

It waits on a second connection, because the first one has to hear notifications. To try again and again instead would
mean to wait for the end of one long transaction, while the jobs of short ones go by unannounced.
"""

import json
import random
import time
from collections.abc import Sequence
from datetime import datetime
from zlib import crc32

import psycopg
from psycopg.pq import DiagnosticField, ExecStatus

from django_pgqueue.core.queues import Queues
from django_pgqueue.db import notifications
from django_pgqueue.db.base import execute, is_lock_conflict
from django_pgqueue.db.connection import Session, WatchedConnection
from django_pgqueue.worker.ipc.wakeup import readable

MAX_NAMED_QUEUES = 8  # a worker of more queues takes the lock for all
WAIT_SECONDS = 1.0  # for a lock, at a time; the snapshot of a longer wait would keep vacuum from its work
RESPONSE_SECONDS = 10.0  # more, for the server to say that the wait is over
RETRY_SECONDS = 2.2


class IdleLocks:
    """
    The locks of a worker that serves *queues*, for the listener's thread. *waiter* is the second connection.

    *leads_since* is the moment at which the worker became the leader, zero while it is not. *waits_since* is the moment
    at which it began to wait for a lock, zero while it does not. Missing locks may be tried for at *try_at*. All are
    monotonic.
    """

    def __init__(self, queues: Queues, waiter: Session) -> None:
        self.leader_since = self.waiting_since = self.retry_at = 0.0
        self._queues = queues
        self._leader_key = _leader_key(queues)
        self._listening: WatchedConnection | None = None
        self._waiter = waiter
        self._waiting: WatchedConnection | None = None  # while *waiter* is connected
        self._lost_sessions: list[tuple[int, datetime]] = []
        self._table = 0
        self._keys: Sequence[int] = ()
        self._held: set[int] = set()
        self._awaited_key = 0

    @property
    def are_complete(self) -> bool:
        """Whether the worker is the leader and has all locks that it wants."""
        return self.leader_since > 0 and len(self._held) == len(self._keys)

    @property
    def descriptors(self) -> list[int]:
        """The second connection's descriptor, if it is open. It becomes readable when the wait for a lock is over."""
        return [self._waiting.fileno()] if self._waiting is not None else []

    def open(self, connection: WatchedConnection) -> None:
        """Begin without any lock. *connection* listens already: enqueues that find a lock taken rely on it."""
        self._listening = connection
        # The server may not have noticed yet that our last sessions are lost. They would keep us from their locks.
        while self._lost_sessions:
            notifications.end_session(connection, self._lost_sessions[-1])
            self._lost_sessions.pop()
        self._lost_sessions.append(notifications.prepare(connection))
        self._table = notifications.table_of(connection)
        names = self._queues.names_to_scan
        are_few = names is not None and len(names) <= MAX_NAMED_QUEUES
        self._keys = notifications.resolve_keys(connection, names or []) if are_few else [notifications.ANY_KEY]

    def close(self) -> None:
        """Close the second connection. The locks of a session end with it."""
        self.leader_since = self.waiting_since = self.retry_at = 0.0
        self._held.clear()
        self._listening = self._waiting = None
        self._waiter.close()

    def check(self) -> None:
        """Raise unless both connections still answer, and the locks are those that enqueues try."""
        assert self._listening is not None
        if notifications.table_of(self._listening) != self._table:  # restored from a dump, or migrated to zero and back
            raise psycopg.OperationalError("The jobs' table has been made anew.")
        if self._waiting is not None and not self.waiting_since:
            self._waiting.execute("SELECT 1")

    def acquire_missing(self) -> bool:
        """Take what is free, and begin to wait for a lock that enqueues have. Return whether any lock was taken."""
        assert self._listening is not None
        held_before = len(self._held) + (self.leader_since > 0)
        missing = [key for key in self._keys if key not in self._held]
        tried = notifications.try_locks(self._listening, self.leader_since > 0, self._leader_key, missing)
        now = time.monotonic()
        self.leader_since = (self.leader_since or now) if tried.leads else 0.0
        self._held |= tried.ours
        self.retry_at = now + RETRY_SECONDS * random.uniform(0.9, 1.1)
        if tried.in_flight:
            self._start_wait(tried.in_flight[0])
        return len(self._held) + (self.leader_since > 0) > held_before

    def release_locks(self) -> None:
        """Let all locks go, and tell other workers that they can have them."""
        assert self._listening is not None
        if self._waiting is not None:
            if self.waiting_since:  # to enqueues a worker that waits for a lock looks like one that has it
                self._cancel_wait()
            notifications.release_locks(self._waiting, hand_over=False)
        notifications.release_locks(self._listening, hand_over=True)
        self.leader_since = self.retry_at = 0.0
        self._held.clear()

    # ---- waiting for enqueues in flight

    @property
    def wait_deadline(self) -> float:
        """When the server must have said that the wait is over."""
        return self.waiting_since + WAIT_SECONDS + RESPONSE_SECONDS

    def poll_wait(self) -> bool:
        """Return whether the lock that was waited for has just been taken. Raises if the connection is lost."""
        if self._waiting is None:
            return False
        self._waiting.pgconn.consume_input()
        if not self.waiting_since:
            return False
        if not self._waiting.pgconn.is_busy():
            return self._end_wait()
        if time.monotonic() > self.wait_deadline:
            raise psycopg.OperationalError("no answer to the wait for a lock")
        return False

    def _start_wait(self, key: int) -> None:
        if self._waiting is None:
            self._waiting = self._waiter.connection
            self._lost_sessions.append(notifications.prepare(self._waiting))
            execute(self._waiting, f"SET lock_timeout = '{WAIT_SECONDS:g}s'")
        self._waiting.pgconn.send_query(notifications.WAIT_SQL.format(key=key).encode())
        self._waiting.pgconn.flush()
        self._awaited_key = key
        self.waiting_since = time.monotonic()

    def _cancel_wait(self) -> None:
        assert self._waiting is not None
        # Before libpq 17, cancelling has no time limit and stops all threads, also the one that renews. There the
        # server ends the wait, after WAIT_SECONDS.
        if psycopg.capabilities.has_cancel_safe():
            self._waiting.cancel_safe(timeout=RESPONSE_SECONDS)
        while self.waiting_since:
            readable(self.descriptors, max(self.wait_deadline - time.monotonic(), 0.0))
            self.poll_wait()

    def _end_wait(self) -> bool:
        """Read the answer. Return whether the lock is ours."""
        assert self._waiting is not None
        with self._waiting.waiting():
            is_granted = _is_granted(self._waiting)
        self.waiting_since = self.retry_at = 0.0
        if is_granted:
            self._held.add(self._awaited_key)
        return is_granted


def _is_granted(connection: WatchedConnection) -> bool:
    """Read the answer to the wait for a lock. Raise any error that says more than that the time was over."""
    is_granted = False
    while (result := connection.pgconn.get_result()) is not None:
        if result.status == ExecStatus.TUPLES_OK:
            is_granted = True
        else:
            state = result.error_field(DiagnosticField.SQLSTATE) or b""
            error = psycopg.errors.lookup(state.decode()) if state else psycopg.OperationalError
            failure = error(result.get_error_message())
            if not is_lock_conflict(failure):
                raise failure
    return is_granted


def _leader_key(queues: Queues) -> int:
    """Return the key of the leader's lock, which is the same for all workers that serve the same queues."""
    served = [
        sorted(queues.names_to_scan or []),
        queues.names_to_scan is None,
        sorted(queues.excluded) if not queues.named else [],
    ]
    return notifications.FIRST_LEADER_KEY + crc32(json.dumps(served).encode()) % 2_000_000_000
