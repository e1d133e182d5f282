"""
Pass a job's connections to the next job of its thread without a reset, for ``REUSE_CONNECTIONS = "persistent"``.

Between the two jobs, a connection is *set aside*: Django's wrapper has none, its permit is returned, and its session
waits in the pool, reserved for that wrapper. The next query *resumes* it instead of connecting, so neither Django's
setup nor ``connection_created`` runs again.

Leaving the connection on the wrapper would be simpler, but a long job that makes no query would then hold a permit and
the previous job's locks, and a late query could find the session dead. In the pool, it is counted, checked and closed
like any other.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.postgresql.base import DatabaseWrapper
from psycopg.pq import TransactionStatus

from django_pgqueue.core import clock
from django_pgqueue.execution.current import current_resources

from . import leftover_generators, read_only, server_cursors, session_pool
from .connection_limit import Permit
from .pooling_backends import is_third_party
from .sessions import PoolerSession, TaskSession, session_of
from .wrappers import thread_wrappers

_SETUP = "django_pgqueue_setup"  # The attribute of a wrapper that holds its `_Setup`.


@dataclass(slots=True)
class _Setup:
    """The *settings* with which a wrapper last connected, and the *execute_wrappers* that connecting has installed."""

    settings: dict[str, Any]
    execute_wrappers: list[Any]
    was_resumed: bool = False


@dataclass(slots=True)
class _SetAside:
    """The *connection* of *wrapper*, which is cut off from its *session*, and its former *permit*."""

    wrapper: BaseDatabaseWrapper
    connection: psycopg.Connection[Any]
    session: TaskSession
    permit: Permit


class _Thread(threading.local):
    def __init__(self) -> None:
        self.set_aside: dict[str, _SetAside] = {}  # By alias.


_thread = _Thread()


@contextmanager
def installed() -> Iterator[None]:
    """Make Django's wrappers resume their connections in the block. This needs `session_pool.install`."""
    djangos_connect: Callable[..., None] = DatabaseWrapper.connect
    djangos_close: Callable[..., None] = DatabaseWrapper.close

    def connect(wrapper: DatabaseWrapper) -> None:
        if not resume(wrapper):
            _connect_and_record_setup(wrapper, djangos_connect)

    def close(wrapper: DatabaseWrapper) -> None:
        if (kept := _pop(wrapper)) is not None:  # A task that closes its connection expects a clean one next.
            _reset(kept)
        djangos_close(wrapper)

    DatabaseWrapper.connect, DatabaseWrapper.close = connect, close  # type: ignore[method-assign,assignment]
    try:
        yield
    finally:
        del DatabaseWrapper.connect, DatabaseWrapper.close  # They are inherited.


def set_all_aside() -> None:
    """After a successful job, set aside the calling thread's connections that are fit for the next job."""
    for wrapper in thread_wrappers():
        if wrapper.connection is not None:
            _set_aside(wrapper)


def set_aside_again(wrapper: BaseDatabaseWrapper) -> bool:
    """Undo `resume`, if that is how *wrapper* has connected and it is still fit. Return whether it was undone."""
    setup = getattr(wrapper, _SETUP, None)
    return setup is not None and setup.was_resumed and _set_aside(wrapper)


def reset_all() -> None:
    """Reset the sessions that the calling thread has set aside, so that no job inherits their state."""
    while _thread.set_aside:
        _reset(_thread.set_aside.popitem()[1])


def resume(wrapper: BaseDatabaseWrapper) -> bool:
    """Give *wrapper* the connection that it has set aside, if that is possible at once. Return whether it was."""
    if (kept := _pop(wrapper)) is None:
        return False
    setup, resources, limit = getattr(wrapper, _SETUP), current_resources.get(), session_pool.limit()
    if resources is None or resources.has_ended or wrapper.settings_dict != setup.settings:
        _reset(kept)
        return False
    permit = limit.new_permit(kept.permit.server.address, resources, is_brief=False)
    if not limit.acquire_at_once(permit):
        _reset(kept)
        return False
    if not _take(kept):
        limit.release(permit)
        return False
    kept.connection.pgconn = kept.session.pgconn
    session_pool.assign(permit, kept.connection)
    wrapper.connection, setup.was_resumed = kept.connection, True
    permit.raise_if_interrupted()
    return True


def _connect_and_record_setup(wrapper: BaseDatabaseWrapper, connect: Callable[..., None]) -> None:
    earlier = vars(wrapper).pop(_SETUP, None)  # If a receiver fails, the connection must not be set aside.
    others = [each for each in wrapper.execute_wrappers if earlier is None or each not in earlier.execute_wrappers]
    connect(wrapper)
    settings = {**wrapper.settings_dict, "OPTIONS": {**wrapper.settings_dict["OPTIONS"]}}
    setattr(wrapper, _SETUP, _Setup(settings, [each for each in wrapper.execute_wrappers if each not in others]))


def _set_aside(wrapper: BaseDatabaseWrapper) -> bool:
    connection = wrapper.connection
    session, permit = session_of(connection), session_pool.permit_of(connection)
    if session is None or permit is None or not _is_fit(wrapper, session):
        return False
    if not session_pool.limit().has_room_to_reserve(permit):
        return False
    if (displaced := _thread.set_aside.pop(wrapper.alias, None)) is not None:  # A task has replaced the wrapper.
        _reset(displaced)
    read_only.check_before_release(wrapper)
    permit.connection = None  # Otherwise the permit would look abandoned from here on.
    is_usable = leftover_generators.detach(wrapper)
    wrapper.connection = None
    if is_usable and session_of(connection):  # An interruption may have excluded the session by now.
        session.idle_since, session.is_reserved = clock.now(), True
        _thread.set_aside[wrapper.alias] = _SetAside(wrapper, connection, session, permit)
        session_pool.add(session)
    elif is_usable:
        session.pgconn.finish()
    session_pool.limit().release(permit)
    return True


def _is_fit(wrapper: BaseDatabaseWrapper, session: TaskSession) -> bool:
    """Return whether the next job may use the connection of *wrapper* as it is."""
    setup, settings = getattr(wrapper, _SETUP, None), wrapper.settings_dict
    # Another package's wrapper may hold a tenant, so each job gets a new one.
    if setup is None or is_third_party(wrapper) or isinstance(session, PoolerSession) or settings["CONN_MAX_AGE"] == 0:
        return False
    return (
        settings["AUTOCOMMIT"]
        and wrapper.autocommit
        and wrapper.connection.autocommit
        and not (wrapper.in_atomic_block or wrapper.errors_occurred)
        and session.pgconn.transaction_status == TransactionStatus.IDLE
        and session.can_be_reset(settings["CONN_MAX_AGE"])
        and not server_cursors.has_held_cursor(wrapper.connection)
        # If the job has removed one, a receiver of connection_created must install it again.
        and all(map(wrapper.execute_wrappers.__contains__, setup.execute_wrappers))
    )


def _pop(wrapper: BaseDatabaseWrapper) -> _SetAside | None:
    kept = _thread.set_aside.get(wrapper.alias)
    return _thread.set_aside.pop(wrapper.alias) if kept is not None and kept.wrapper is wrapper else None


def _take(kept: _SetAside) -> bool:
    """Take the session out of the pool. Return ``False`` if it has been closed, or is closed now because it is dead."""
    if not session_pool.take(kept.session):
        return False
    kept.session.is_reserved = False
    if kept.session.is_ready():
        return True
    kept.session.pgconn.finish()
    return False


def _reset(kept: _SetAside) -> None:
    """Make the session an ordinary one of the pool."""
    if not _take(kept):
        return
    if kept.session.reset(kept.wrapper.timezone_name):
        session_pool.add(kept.session)
        session_pool.close_surplus(kept.permit)  # Another job may have logged in while this session wasn't counted.
    else:
        kept.session.pgconn.finish()
