"""
Call an SQL function of the worker's own in a pooled session that no task is using.

None of the project's code sees that session, so it needs neither Django's setup nor another reset. It then also lacks
what a receiver of ``connection_created`` or a database backend would set. So a process does the work once in the
ordinary way, and then uses idle sessions only if that setup has changed nothing that matters.

Unlike a prepared statement, a function keeps its plan when the session is reset.
"""

import logging
from collections.abc import Mapping
from typing import Any

import psycopg
from django.db.backends.base.base import BaseDatabaseWrapper

from django_pgqueue.db.base import run_unwrapped
from django_pgqueue.db.running import ALONE_SQL

from . import session_pool, sessions

logger = logging.getLogger("django_pgqueue")

# Whether the session finds the same tables as an idle one, has the same privileges and commits as durably, and whether
# the function's migration has been applied.
MAY_CALL_SQL = """
SELECT current_user = %(role)s AND bool_and(setting = reset_val)
       AND has_function_privilege(to_regproc(%(function)s), 'EXECUTE') IS TRUE
  FROM pg_catalog.pg_settings
 WHERE name IN ('search_path', 'synchronous_commit')
"""

ROLE_SQL = "SET LOCAL ROLE %(pgqueue_role)s;"

_may_call: dict[tuple[str, str], bool] = {}  # By alias and call, once it is known.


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
    try:
        count = session_pool.run_in_idle_session(wrapper, ALONE_SQL + sql, values)
    except psycopg.OperationalError:  # A lock or a lost connection, which says nothing about the next job.
        return None
    except psycopg.Error as error:  # A trigger may need a setting of the project's, or the function may be gone.
        logger.info(
            "Tasks now start in a session that Django has set up, because an idle one failed: %s",
            error.diag.message_primary,
        )
        _may_call[wrapper.alias, call] = False
        return None
    return None if count is None else count > 0


def examine_setup(wrapper: BaseDatabaseWrapper, call: str) -> None:
    """Decide whether idle sessions suit *call*, from a *wrapper* in autocommit mode that has just connected."""
    if (wrapper.alias, call) not in _may_call and sessions.may_be_reused(wrapper.connection):
        values = {"role": _assumed_role(wrapper) or wrapper.connection.info.user, "function": call.partition("(")[0]}
        [[(may_call,)]] = run_unwrapped(wrapper, MAY_CALL_SQL, values)
        _may_call[wrapper.alias, call] = may_call


def _assumed_role(wrapper: BaseDatabaseWrapper) -> str | None:
    return wrapper.settings_dict["OPTIONS"].get("assume_role")
