"""
The database connections of a thread that runs jobs: each task finds them as if it were the first.

A task may leave a transaction open, a ``SET``, another role, a temporary table or a broken connection. The next task,
perhaps of another tenant, must not meet any of it.

Django has a *wrapper* for each alias in each thread, connected or not. To look them all up takes Django longer than
many a task runs, and it is needed several times for each job, so each thread keeps them in a list.
"""

import logging
import threading
from collections.abc import Collection
from contextlib import suppress
from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created
from django.dispatch import receiver
from psycopg.pq import TransactionStatus

from django_pgqueue.exceptions import TransactionLeftOpen

from . import session_pool
from .query_cancel import cancel_statement

logger = logging.getLogger("django_pgqueue")

# PostgreSQL gives a transaction an id when it first writes something or locks a row.
HAS_WRITTEN_SQL = b"SELECT pg_current_xact_id_if_assigned() IS NOT NULL"
# reset_val ignores what the task has set for its own session.
READ_ONLY_SERVER_SQL = b"""
SELECT pg_is_in_recovery() OR reset_val::bool FROM pg_settings WHERE name = 'default_transaction_read_only'
"""

_thread = threading.local()  # `wrappers`: the list of the thread that reads it


def thread_wrappers() -> list[Any]:
    """Return the calling thread's wrappers. When a task adds one, the same list gets it as soon as it connects."""
    try:
        return _thread.wrappers
    except AttributeError:
        _thread.wrappers = list(connections.all())
        return _thread.wrappers


@receiver(connection_created)
def _add_wrapper(connection: Any, **signal: Any) -> None:
    wrappers = getattr(_thread, "wrappers", None)
    if wrappers is not None and connection not in wrappers:
        wrappers.append(connection)


def close_obsolete_connections() -> None:
    """
    Close connections that have broken or grown too old since the thread's last job, as Django does before a request.

    Sessions of PostgreSQL are not among them: `reset_connections` has given them back.
    """
    for wrapper in thread_wrappers():
        if wrapper.connection is not None:
            try:
                wrapper.close_if_unusable_or_obsolete()
            except Exception:
                _drop(wrapper)


def reset_connections(*, may_use: bool = True) -> None:
    """
    Clean up the calling thread's connections after a job, and let other jobs have their sessions.

    Pass ``may_use=False`` after an interruption, which may have left a connection in the middle of a command. Then the
    statement in progress is cancelled, because the server would go on with it and keep its locks, and the connection is
    dropped.
    """
    wrappers = thread_wrappers()
    for wrapper in wrappers:
        try:
            if wrapper.connection is not None:
                if may_use:
                    _clean(wrapper)
                else:
                    if wrapper.vendor == "postgresql":
                        cancel_statement(wrapper, wrapper.connection)
                    _drop(wrapper)
            if not type(wrapper).__module__.startswith("django."):
                _replace(wrapper)  # a wrapper of another package may remember more, such as the tenant
        except Exception:
            logger.debug("Dropping a connection to %r that could not be cleaned.", wrapper.alias, exc_info=True)
            _drop(wrapper)
        finally:
            wrapper.queries_log.clear()  # with DEBUG it would grow for as long as the worker lives
    if len(wrappers) != len(connections.settings):  # a task has replaced a wrapper, and both are in the list
        _forget_wrappers()


def leave_for_good() -> None:
    """Clean up like `reset_connections`, and close all connections, in a thread that may not run a job again soon."""
    reset_connections()
    connections.close_all()


def is_in_transaction() -> bool:
    """Whether a connection of the calling thread is in a transaction."""
    return any(
        wrapper.in_atomic_block
        or (
            wrapper.vendor == "postgresql"
            and wrapper.connection is not None
            and wrapper.connection.pgconn.transaction_status != TransactionStatus.IDLE
        )
        for wrapper in thread_wrappers()
    )


def is_on_read_only_server(aliases: Collection[str]) -> bool:
    """Whether the calling thread's connection to one of *aliases* leads to a server that accepts no writes."""
    answers = (
        session_pool.ask(wrapper.connection.pgconn, READ_ONLY_SERVER_SQL)
        for wrapper in thread_wrappers()
        if wrapper.alias in aliases and wrapper.vendor == "postgresql" and wrapper.connection is not None
    )
    return any(answer is not None and answer.get_value(0, 0) == b"t" for answer in answers)


def check_no_open_transactions(atomic_database: str | None = None) -> None:
    """
    Raise `TransactionLeftOpen` if the task that has just returned has written in a transaction that is still open.

    For an atomic task, *atomic_database* is the alias on which its worker has entered a block of
    ``transaction.atomic()`` around it. That block may be open, and blocks inside it may not.
    """
    for wrapper in thread_wrappers():
        if wrapper.connection is None:
            continue
        if wrapper.alias == atomic_database:
            is_open = len(wrapper.atomic_blocks) > 1
        elif wrapper.vendor == "postgresql":
            is_open = _has_written(wrapper.connection)
        else:
            is_open = wrapper.in_atomic_block
        if is_open:
            raise TransactionLeftOpen(
                f"The task returned, but {_what_is_open(wrapper)}. What it wrote there was rolled back."
            )


def _has_written(connection: Any) -> bool:
    """Whether *connection* is in a transaction that has written something, or has failed."""
    match connection.pgconn.transaction_status:
        case TransactionStatus.INTRANS:
            answer = session_pool.ask(connection.pgconn, HAS_WRITTEN_SQL)
            return answer is None or answer.get_value(0, 0) == b"t"
        case TransactionStatus.INERROR:
            return True
    return False


def _what_is_open(wrapper: Any) -> str:
    if wrapper.in_atomic_block:
        return f"a block of transaction.atomic() on the database {wrapper.alias!r} was entered and not left"
    if not wrapper.get_autocommit():
        return f"autocommit is off on the database {wrapper.alias!r}, and commit() was not called"
    return f"a transaction on the database {wrapper.alias!r} was begun by SQL and not committed"


def _clean(wrapper: Any) -> None:
    is_in_block = wrapper.in_atomic_block or wrapper.closed_in_transaction
    if wrapper.vendor == "postgresql":
        session_pool.give_back(wrapper)
        if is_in_block:
            _replace(wrapper)
    elif is_in_block or not wrapper.get_autocommit():
        _drop(wrapper)
    elif wrapper.close_at is None or wrapper.settings_dict["CONN_MAX_AGE"]:
        wrapper.close_if_unusable_or_obsolete()
    else:
        wrapper.close()


def _drop(wrapper: Any) -> None:
    """Close the connection, and replace *wrapper*, which may still believe that it is in a transaction."""
    raw = wrapper.connection
    with suppress(Exception):
        if raw is not None:
            raw.close()
            wrapper.close()
    _replace(wrapper)


def _replace(wrapper: Any) -> None:
    """Have Django make a new wrapper for the alias of *wrapper* when it is next used."""
    del connections[wrapper.alias]
    _forget_wrappers()


def _forget_wrappers() -> None:
    _thread.__dict__.clear()
