"""
Give the connections of tasks the timeouts of `db.client.keepalives`, and close those whose server has gone silent.

Keepalives cover a connection only while all its data is acknowledged. If a task sends a query to a lost server, the
kernel resends it for 15 minutes. So the child's watchdog asks the kernel whether each server still acknowledges
packets. One that is slow, or that has stopped reading, does.

The kernel doubles the pause before each resend, so a connection can stay silent for long after an outage. It therefore
gets one more try once the outage should be over. For the jobs database, that is when the worker's heartbeat gets
through again. For any other, it is after the longest outage that a connection must survive.
"""

import logging
import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

import psycopg
from psycopg.pq.abc import PGconn

from django_pgqueue.core import clock, system
from django_pgqueue.db.client import keepalives

logger = logging.getLogger("django_pgqueue")


@dataclass(slots=True)
class _Silence:
    """Packets have gone unanswered *since* a monotonic time. The counts are of those packets."""

    since: float
    count_at_last_check: int = 0
    count_after_outage: int | None = None
    awaits_resend: bool = False


@dataclass(slots=True)
class _Watch:
    """Decides when a connection has been silent for too long."""

    give_up_seconds: int
    is_jobs_database: bool
    silence: _Silence | None = None

    def observe(self, state: system.TcpState, now: float, renewed_at: float) -> None:
        """Record the connection's *state* at the time *now*."""
        if not state.unanswered:
            self.silence = None
            return
        if self.silence is None or now - state.seconds_since_answer > self.silence.since:
            self.silence = _Silence(now)
        silence = self.silence
        longest_outage = self.give_up_seconds / keepalives.GIVE_UP_FACTOR
        should_be_over = renewed_at > silence.since if self.is_jobs_database else now - silence.since > longest_outage
        if silence.count_after_outage is None and should_be_over:
            silence.count_after_outage = state.unanswered
        # The last check's count, because the answer to a newer packet may be on its way.
        silence.awaits_resend = (
            silence.count_after_outage is not None and silence.count_at_last_check <= silence.count_after_outage
        )
        silence.count_at_last_check = state.unanswered

    def is_lost(self, now: float) -> bool:
        silence = self.silence
        return silence is not None and not silence.awaits_resend and now - silence.since > self.give_up_seconds


_lease: float | None = None  # Only a worker's child sets it.
_jobs_database = ""
_watches: WeakKeyDictionary[PGconn, _Watch] = WeakKeyDictionary()


def install(lease: float, jobs_database: str) -> None:
    """Apply the timeouts for leases of *lease* seconds to the connections that this process opens from now on."""
    global _lease, _jobs_database
    _lease, _jobs_database = lease, jobs_database


def with_connect_timeout(parameters: dict[str, Any]) -> dict[str, Any]:
    """Return the connection *parameters* with a timeout for a server that is lost before or during the login."""
    if _lease is None or "PGCONNECT_TIMEOUT" in os.environ or parameters.get("keepalives") in (0, "0"):
        return parameters
    return {"connect_timeout": keepalives.connect_seconds(_lease), **parameters}


def watch(pgconn: PGconn, alias: str) -> str:
    """Apply the client's timeouts to the new *pgconn*. Return the SQL expression that applies the server's, or ""."""
    if _lease is None:
        return ""
    # Unlike the parameters from DATABASES, these include the environment and a service file.
    options = {each.keyword.decode(): each.val.decode(errors="replace") for each in pgconn.info if each.val}
    if (timeouts := keepalives.for_task(_lease, options)) is None:
        return ""
    _watches[pgconn] = _Watch(timeouts.give_up_seconds, alias == _jobs_database)
    with system.duplicate_socket(pgconn.socket) as copy:
        if copy.family not in (socket.AF_INET, socket.AF_INET6):
            return ""
        if timeouts.client is not None:
            system.set_keepalives(copy, *timeouts.client)
    return "" if timeouts.server is None else keepalives.SERVER_SQL.format(**timeouts.server._asdict())


def give_up_seconds(pgconn: PGconn) -> int | None:
    """Return how long either side of *pgconn* should wait for the other, or ``None`` if there is no limit."""
    return None if (found := _watches.get(pgconn)) is None else found.give_up_seconds


def close_lost(renewed_at: float) -> None:
    """Call this about once a second. The worker last renewed its leases at the monotonic time *renewed_at*."""
    for reference in _watches.keyrefs():  # A copy, because other threads add to it.
        if (pgconn := reference()) is None or (found := _watches.get(pgconn)) is None:
            continue
        with suppress(psycopg.Error, OSError):  # It has been closed.
            if (state := system.tcp_state(pgconn.socket)) is None:
                continue
            now = clock.now()
            found.observe(state, now, renewed_at)
            if found.is_lost(now):
                _close(pgconn, found.give_up_seconds)


def _close(pgconn: PGconn, seconds: int) -> None:
    """Make the query that is waiting on *pgconn*, or else the next one, fail."""
    descriptor, database, host = pgconn.socket, pgconn.db, pgconn.host
    # Use a duplicate, because libpq closes its own descriptor when it reads the end of the stream.
    with system.duplicate_socket(descriptor) as copy:
        if pgconn.socket == descriptor:  # Otherwise the number may have been reused before dup().
            del _watches[pgconn]
            logger.warning(
                "Closing a task's connection to the database %r, because %s has not responded for over %d s.",
                database.decode(errors="replace"),
                host.decode(errors="replace"),
                seconds,
            )
            system.abort_connection(copy)
