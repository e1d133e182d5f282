"""
Call an SQL function of the worker's own in a pooled session that no task is using.

None of the project's code sees that session, so it needs neither Django's setup nor another reset. It then also lacks
what a receiver of ``connection_created`` or a database backend would set. So a process does the work once in the
ordinary way, and then uses idle sessions only if that setup has changed nothing that matters.

If no session is idle, one is opened and left in the pool for the task. Where each job logs in, as behind a pooler, the
call then costs no second login. A pooler's session is left only if the task's previous run has connected.

A session that `persistent` has set aside is preferred. It has the previous job's state, as it will for the task.

Unlike a prepared statement, a function keeps its plan when the session is reset.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import psycopg
from django.db.backends.base.base import BaseDatabaseWrapper

from django_pgqueue.db.base import run_unwrapped
from django_pgqueue.db.client.credentials import NoParameters, connection_parameters
from django_pgqueue.db.running import ALONE_SQL
from django_pgqueue.execution.current import ConnectionUse, current, current_resources

from . import persistent, session_pool
from .pooling_backends import is_third_party
from .sessions import PoolerSession, SessionRequest, session_of

logger = logging.getLogger("django_pgqueue")

# Whether the session finds the same tables as an idle one, has the same privileges and commits as durably, and whether
# the function's migration has been applied.
MAY_CALL_SQL = """
SELECT current_user = COALESCE(%(role)s, session_user) AND bool_and(setting = reset_val)
       AND has_function_privilege(to_regproc(%(function)s), 'EXECUTE') IS TRUE
  FROM pg_catalog.pg_settings
 WHERE name IN ('search_path', 'synchronous_commit')
"""

ROLE_SQL = "SET LOCAL ROLE %(pgqueue_role)s;"

_may_call: dict[tuple[str, str], bool] = {}  # By alias and call, once it is known.
_may_log_in: dict[str, bool] = {}  # By alias.
_used_aliases: dict[str | None, set[str]] = {}  # By task, in the run that ended last.


def call_in_idle_session(wrapper: BaseDatabaseWrapper, call: str, values: Mapping[str, Any]) -> bool | None:
    """
    Commit the *call* of a boolean function, which must leave no state in the session, and return its result.

    Return ``None`` if the caller must do the work with *wrapper* instead. The call may have committed nevertheless.
    """
    if wrapper.connection is not None or not _may_call.get((wrapper.alias, call)):
        return None
    sql = f"SELECT WHERE {call}"
    if role := _assumed_role(wrapper):
        sql, values = ROLE_SQL + sql, {**values, "pgqueue_role": role}
    is_needed = wrapper.alias in _used_aliases.get(current.get().task_path, ())
    try:
        if persistent.resume(wrapper):
            count = _run_in_resumed_session(wrapper, ALONE_SQL + sql, values)
        else:
            count = session_pool.run_in_idle_session(
                wrapper, ALONE_SQL + sql, values, may_log_in=_may_log_in[wrapper.alias], is_needed=is_needed
            )
    except psycopg.OperationalError:  # A lock or a failed connection, which says nothing about the next job.
        return None
    except psycopg.Error as error:  # A trigger may need a setting of the project's, or the function may be gone.
        logger.info(
            "Tasks now start in a session that Django has set up, because an idle one failed: %s",
            error.diag.message_primary,
        )
        _may_call[wrapper.alias, call] = False
        return None
    return None if count is None else count > 0


def _run_in_resumed_session(wrapper: BaseDatabaseWrapper, sql: str, values: Mapping[str, Any]) -> int | None:
    if (session := session_of(wrapper.connection)) is None:  # An interruption has excluded it.
        return None
    try:
        return session.run(sql, values)
    except BaseException:
        wrapper.close()  # It may have unread results.
        raise


def watch_connections() -> None:
    """Record to which aliases the current attempt connects from now on. Its end calls `remember`."""
    if (resources := current_resources.get()) is not None:
        resources.connection_use = ConnectionUse(current.get().task_path, set())


def remember(use: ConnectionUse) -> None:
    _used_aliases[use.task_path] = use.aliases


def examine_setup(wrapper: BaseDatabaseWrapper, call: str) -> None:
    """Decide whether idle sessions suit *call*, from a *wrapper* in autocommit mode that has just connected."""
    if (wrapper.alias, call) in _may_call or (session := session_of(wrapper.connection)) is None:
        return
    # A pooler's user names need not be the server's. Supavisor's end with the name of the project.
    user = None if isinstance(session, PoolerSession) else wrapper.connection.info.user
    values = {"role": _assumed_role(wrapper) or user, "function": call.partition("(")[0]}
    [[(may_call,)]] = run_unwrapped(wrapper, MAY_CALL_SQL, values)
    if not may_call and is_third_party(wrapper) and "pg_version" in vars(wrapper):
        return  # Django's version check, which runs once, makes django-tenants set a search path. Ask the next wrapper.
    with suppress(NoParameters):  # The task has its connection. The next one decides.
        _may_log_in[wrapper.alias] = _declares_parameters(wrapper, session.request)
        _may_call[wrapper.alias, call] = may_call


def _declares_parameters(wrapper: BaseDatabaseWrapper, used: SessionRequest) -> bool:
    """Return whether ``get_connection_params()`` is enough to log in. A backend may change them when it connects."""
    declared = SessionRequest(wrapper, connection_parameters(wrapper))
    password = declared.parameters.get("password")
    is_token = password and password != wrapper.settings_dict["PASSWORD"]  # It may differ for each call.
    return declared.matches(used) and bool(is_token or password == used.parameters.get("password"))


def _assumed_role(wrapper: BaseDatabaseWrapper) -> str | None:
    return wrapper.settings_dict["OPTIONS"].get("assume_role")
