"""
Release the locks of a child whose jobs were recovered, because their retries would wait for them.

The server ends a session when its socket closes. That doesn't happen if the child's machine is lost, if the child is
suspended, or if a process that a task has forked outlives it. A running query doesn't notice it either.

Sessions that can't be ended here are left to the server's keepalives; see `db.client.keepalives`.
"""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import psycopg

from django_pgqueue.core.names import task_session
from django_pgqueue.db import child_sessions
from django_pgqueue.db.child_sessions import ChildSession
from django_pgqueue.db.client import termination
from django_pgqueue.db.leases import Running

from .session import MaintenanceSession

logger = logging.getLogger("django_pgqueue")

LAST_STATEMENT_SECONDS = 1.0  # A dead child's last statement may be recording an effect.


def end_after_death(session: MaintenanceSession, owner: str, application_name: str) -> bool:
    """End the sessions of this worker's dead child *owner*. Return whether that is complete."""
    if not session.connection.is_direct:  # A pooler may have given those sessions to other clients.
        return True
    with _logging_refusals():
        with session.transaction() as connection:
            found = child_sessions.find_all(connection, [task_session(owner), application_name], LAST_STATEMENT_SECONDS)
        return _end(session, found)
    return True


def end_after_expiry(session: MaintenanceSession, recovered: Sequence[Running], expired_seconds: float) -> None:
    """
    End the task sessions of the children that held the *recovered* jobs, whose leases expired *expired_seconds* ago.

    Such a child may be alive. It is left alone while it has any running job, and so is a session that it has used since
    the expiry, perhaps for a new job. So is one without locks, which a callback of a finished job may still need. Other
    databases are left alone because this one may be a copy, whose rows name the live children of the original.
    """
    if not session.connection.is_direct:
        return
    with session.single() as connection:
        names = {task_session(job.claimed_by) for job in recovered} - child_sessions.names_with_running_jobs(connection)
    if not names:
        return
    with _logging_refusals():
        with session.transaction() as connection:
            names -= child_sessions.names_with_leases(connection)
            found = child_sessions.find_locking(connection, names, expired_seconds)
        _end(session, found)


def _end(session: MaintenanceSession, found: Sequence[ChildSession]) -> bool:
    """End those of the sessions that may end now. Return whether none is left for a later try."""
    if not (ending := [each for each in found if each.may_end]):
        return not found
    connection = session.connection
    ended, reason = termination.terminate(
        connection,
        child_sessions.unused_since_found(ending),
        connection.response_timeout,
        aliases_to_test=termination.other_aliases(connection.alias, {each.database for each in ending}),
    )
    if reason:
        logger.warning("The sessions of a dead child may still hold locks. They were not ended, because %s.", reason)
        return True
    if ended:
        logger.info("Ended %d session(s) that a dead or unresponsive child had left open.", ended)
    return ended == len(found)


@contextmanager
def _logging_refusals() -> Iterator[None]:
    """End the block with a warning if the server refuses a statement. The jobs have been recovered anyway."""
    try:
        yield
    except psycopg.errors.InsufficientPrivilege:
        logger.warning(
            "The sessions of a dead child may still hold locks. To let workers end them, grant this role EXECUTE on "
            "pg_terminate_backend()."
        )
    except psycopg.Error as error:  # Another schema's table may be locked, for example.
        if error.sqlstate is None:
            raise
        text = "The sessions of a dead child may still hold locks, because checking them failed: %s"
        logger.warning(text, error.diag.message_primary)
