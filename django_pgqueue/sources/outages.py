"""Repeat a task source's database work in a worker until the database is available again."""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psycopg
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.tasks.base import Task

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.core.system import wait_until_ready
from django_pgqueue.db import running
from django_pgqueue.db.base import ERRORS, is_read_only, run_unwrapped, sqlstate_of
from django_pgqueue.db.client.credentials import confirm_credentials_outage
from django_pgqueue.db.client.reconnect import LONGEST_PAUSE_SECONDS, Outage
from django_pgqueue.db.enqueue import Inserted
from django_pgqueue.db.job_columns import NewJob
from django_pgqueue.exceptions import ClaimLost
from django_pgqueue.execution.connections.committing import committing
from django_pgqueue.execution.connections.wrappers import thread_wrappers
from django_pgqueue.execution.current import current as current_attempt
from django_pgqueue.execution.current import current_resources

# A lost connection, a full server, a server that stops or starts, and a migration's lock.
_OUTAGE_STATES = ("08", "53300", "57P", "55P03")


def outlast_outage[T](function: Callable[[], T]) -> T:
    """
    Return ``function()``, which must be safe to repeat. In a worker, repeat it while the database is unavailable.

    Broken connections are replaced, so call this only when the task no longer needs its session.
    """

    def call(is_repeated: bool) -> T:
        for wrapper in thread_wrappers() if is_repeated else ():
            close_if_broken(wrapper)
        return function()

    return _repeat(call)


def insert_once(backend: PgQueueBackend, task: Task, job: NewJob) -> Inserted:
    """Insert *job* in a transaction of its own. After a COMMIT without a response, find out whether it exists."""
    alias = backend.database
    tried: list[Inserted] = []

    def insert(is_repeated: bool) -> Inserted:
        with committing(alias, reconnect=is_repeated) as connection, _as_alias(alias, connection):
            # This waits for an earlier try that is still committing, because both have the same key.
            inserted = backend._insert(task, job)
            for earlier in tried:
                jobs = backend.jobs.filter(task_path=job.task_path, job_key=job.job_key)
                if jobs.filter(pk=earlier.id).exists():
                    if inserted.is_new:  # The earlier job has finished and freed its key, so undo this duplicate.
                        run_unwrapped(connection, "ROLLBACK AND CHAIN")
                    return earlier
            if inserted.is_new:
                tried.append(inserted)
            return inserted

    return _repeat(insert)


@contextmanager
def _as_alias(alias: str, connection: BaseDatabaseWrapper) -> Iterator[None]:
    own, connections[alias] = connections[alias], connection
    try:
        yield
    finally:
        connections[alias] = own


def _repeat[T](function: Callable[[bool], T]) -> T:
    """Call *function* until the database is available. A lost claim or a shutdown ends this by an interruption."""
    outage, is_repeated = Outage(logging.DEBUG), False  # the supervisor logs outages
    while True:
        try:
            if is_repeated:
                _check_claim()  # the worker may not know yet that the job was recovered
            return function(is_repeated)
        except Exception as error:
            resources = current_resources.get()
            if resources is None or (cause := _outage_behind(error)) is None:
                raise
            if resources.is_interrupted:
                resources.raise_interruption()
                raise
            with resources.waiting(2 * LONGEST_PAUSE_SECONDS):
                time.sleep(outage.failed(cause))
            is_repeated = True


def _outage_behind(error: Exception) -> BaseException | None:
    """Return the error to log if *error* means that the database is unavailable."""
    if failure := confirm_credentials_outage(error):
        return failure
    return (error.__cause__ or error) if isinstance(error, ERRORS) and _is_outage(error) else None


def _is_outage(error: BaseException) -> bool:
    if state := sqlstate_of(error):
        return state.startswith(_OUTAGE_STATES) or is_read_only(error)
    return isinstance(error.__cause__ or error, psycopg.OperationalError)


def _check_claim() -> None:
    current = current_attempt.get()
    if current.claim is not None and current.database is not None:
        with committing(current.database, reconnect=True) as connection:
            is_held = running.is_held(connection, current.claim)
        if not is_held:
            raise ClaimLost


def close_if_broken(wrapper: BaseDatabaseWrapper) -> None:
    """Close *wrapper* if its session has ended. This needs no query unless the server has sent something unasked."""
    if (
        wrapper.vendor != "postgresql"
        or wrapper.connection is None
        or wrapper.in_atomic_block
        or not wrapper.autocommit
    ):
        return
    if not wrapper.connection.closed:
        has_input = wait_until_ready([wrapper.connection.pgconn.socket], 0)
        if not has_input or wrapper.is_usable():
            return
    wrapper.close()
