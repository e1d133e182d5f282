"""
The advisory locks that an idle worker holds to make enqueues send notifications. See `db.notifications`.

There is one lock for each queue that the worker names, or one for all queues, plus the *leader* lock. Among workers
that serve the same queues, only the leader takes queue locks, and only the leader is woken by a notification.

- If another worker is the leader, this worker takes no locks and retries later.
- If a queue lock is free, the leader takes it.
- If another worker holds it, enqueues already notify, and the leader receives those notifications too.
- If uncommitted enqueues hold it, the leader waits for it. Later enqueues see the waiter and notify.

The wait uses a second connection, because the first must keep receiving notifications. Retrying instead of waiting
would not work: until one long transaction ended, the jobs of short ones would be committed without a notification.
"""

import json
import random
from collections.abc import Sequence
from zlib import crc32

import psycopg
from psycopg.pq import DiagnosticField, ExecStatus

from django_pgqueue.core import clock
from django_pgqueue.core.queues import Queues
from django_pgqueue.core.system import wait_until_ready
from django_pgqueue.db import notifications, worker_locks
from django_pgqueue.db.base import execute, is_lock_conflict
from django_pgqueue.db.client.connection import Session, WatchedConnection

MAX_NAMED_QUEUES = 8  # a worker that serves more takes the lock for all queues
WAIT_SECONDS = 1.0  # per wait for a lock; the snapshot of a longer wait would hold back vacuum
RESPONSE_SECONDS = 10.0  # additional time for the server's response to arrive
RETRY_SECONDS = 2.2
CANCEL_AGAIN_SECONDS = 0.1  # the server ignores a cancellation that arrives before the statement


class IdleLocks:
    """
    The locks of a worker that serves *queues*. Used on the listener thread. *waiter* is the second connection.

    *leader_since* is when the worker became the leader, *follower_since* when it found that another one is, and
    *waiting_since* when it began waiting for a lock; each is zero otherwise. *retry_at* is when to try the missing
    locks again. All times are monotonic.
    """

    def __init__(self, queues: Queues, waiter: Session) -> None:
        self.leader_since = self.follower_since = self.waiting_since = self.retry_at = 0.0
        self._queues = queues
        self._leader_key = _leader_key(queues)
        self._listening: WatchedConnection | None = None
        self._waiter = waiter
        self._waiting: WatchedConnection | None = None  # set while *waiter* is connected
        self._sessions: list[worker_locks.Identity] = []  # the listener's and then the waiter's, even after `close`
        self._table = 0
        self._keys: Sequence[int] = ()
        self._held: set[int] = set()
        self._awaited_key = 0
        self._wait_sql = ""

    @property
    def are_complete(self) -> bool:
        """Whether the worker is the leader and holds all the locks that it needs."""
        return self.leader_since > 0 and len(self._held) == len(self._keys)

    @property
    def descriptors(self) -> list[int]:
        """The second connection's descriptor, if it is open. It becomes readable when a lock wait ends."""
        return [self._waiting.fileno()] if self._waiting is not None else []

    def open(self, connection: WatchedConnection) -> None:
        """Start with no locks. *connection* must already be listening: enqueues that find a lock taken rely on that."""
        self._listening = connection
        # The server may not have noticed that our previous sessions are gone, in which case they still hold locks.
        while self._sessions:
            worker_locks.end_session(connection, self._sessions[-1])
            self._sessions.pop()
        self._sessions.append(worker_locks.prepare(connection))
        self._table = worker_locks.table_of(connection)
        names = self._queues.names_to_scan
        are_few = names is not None and len(names) <= MAX_NAMED_QUEUES
        self._keys = worker_locks.resolve_keys(connection, names or []) if are_few else [notifications.ANY_KEY]

    def close(self) -> None:
        """Close the second connection. A session's locks are released when it ends."""
        self.leader_since = self.follower_since = self.waiting_since = self.retry_at = 0.0
        self._held.clear()
        self._listening = self._waiting = None
        self._waiter.close()

    def check(self) -> None:
        """Raise an error unless both connections respond and the locks are still the ones that enqueues try."""
        assert self._listening is not None
        if worker_locks.table_of(self._listening) != self._table:  # restored from a dump, or migrated from zero
            raise psycopg.OperationalError("The job table was recreated.")
        if self._waiting is not None and not self.waiting_since:
            self._waiting.execute("SELECT 1")

    def acquire_missing(self) -> bool:
        """Take the free locks, and start waiting for one that enqueues hold. Return whether any lock was taken."""
        assert self._listening is not None
        held_before = len(self._held) + (self.leader_since > 0)
        missing = [key for key in self._keys if key not in self._held]
        tried = worker_locks.try_locks(self._listening, self.leader_since > 0, self._leader_key, missing)
        now = clock.now()
        self.leader_since = (self.leader_since or now) if tried.leads else 0.0
        self.follower_since = 0.0 if tried.leads else self.follower_since or now
        self._held |= tried.ours
        self.retry_at = now + RETRY_SECONDS * random.uniform(0.9, 1.1)
        if tried.in_flight:
            self._start_wait(tried.in_flight[0])
        return len(self._held) + (self.leader_since > 0) > held_before

    def release_locks(self) -> None:
        """Release all locks and notify other workers that they can take them."""
        assert self._listening is not None
        if self._waiting is not None:
            if self.waiting_since:  # to an enqueue, waiting for a lock looks the same as holding it
                self._cancel_wait()
            worker_locks.release_locks(self._waiting, hand_over=False)
        worker_locks.release_locks(self._listening, hand_over=True)
        self.leader_since = self.retry_at = 0.0
        self._held.clear()

    # ---- waiting for uncommitted enqueues

    @property
    def wait_deadline(self) -> float:
        """The time by which the server must have responded to the lock wait."""
        return self.waiting_since + WAIT_SECONDS + RESPONSE_SECONDS

    def poll_wait(self) -> bool:
        """Return whether the awaited lock has just been granted. Raises an error if the connection is lost."""
        if self._waiting is None:
            return False
        self._waiting.pgconn.consume_input()
        if not self.waiting_since:
            return False
        if not self._waiting.pgconn.is_busy():
            return self._end_wait()
        if clock.now() > self.wait_deadline:
            raise psycopg.OperationalError("no response while waiting for a lock")
        return False

    def _start_wait(self, key: int) -> None:
        if self._waiting is None:
            self._waiting = self._waiter.connection
            self._sessions.append(worker_locks.prepare(self._waiting))
            execute(self._waiting, f"SET lock_timeout = '{WAIT_SECONDS:g}s'")
            self._wait_sql = worker_locks.wait_sql(self._waiting)
        self._waiting.pgconn.send_query(self._wait_sql.format(key=key).encode())
        self._waiting.pgconn.flush()
        self._awaited_key = key
        self.waiting_since = clock.now()

    def _cancel_wait(self) -> None:
        assert self._waiting is not None
        assert self._listening is not None
        while self.waiting_since:
            if psycopg.capabilities.has_cancel_safe():
                self._waiting.cancel_safe(timeout=RESPONSE_SECONDS)
            else:
                # Before libpq 17, cancel() has no timeout and blocks all threads, including the one that renews leases.
                worker_locks.cancel_wait(self._listening, self._sessions[-1])
            wait_until_ready(self.descriptors, CANCEL_AGAIN_SECONDS)
            self.poll_wait()

    def _end_wait(self) -> bool:
        """Read the result of the wait. Return whether the lock was granted."""
        assert self._waiting is not None
        with self._waiting.waiting():
            is_granted = _is_granted(self._waiting)
        self.waiting_since = self.retry_at = 0.0
        if is_granted:
            self._held.add(self._awaited_key)
        return is_granted


def _is_granted(connection: WatchedConnection) -> bool:
    """Read the result of a lock wait. Raise any error other than a lock conflict."""
    is_granted = False
    while (result := connection.pgconn.get_result()) is not None:
        if result.status in (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK):
            is_granted = result.ntuples > 0
        else:
            state = result.error_field(DiagnosticField.SQLSTATE) or b""
            error = psycopg.errors.lookup(state.decode()) if state else psycopg.OperationalError
            failure = error(result.get_error_message())
            if not is_lock_conflict(failure):
                raise failure
    return is_granted


def _leader_key(queues: Queues) -> int:
    """Return the key of the leader lock, which is the same for all workers that serve the same queues."""
    served = [
        sorted(queues.names_to_scan or []),
        queues.names_to_scan is None,
        sorted(queues.excluded) if not queues.named else [],
    ]
    return notifications.FIRST_LEADER_KEY + crc32(json.dumps(served).encode()) % 2_000_000_000
