"""Isolate a job from the test that runs it, although both use one thread and one database session."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from typing import Any

import psycopg
from django.core.cache import caches
from django.db import connections
from django.urls import set_script_prefix

from django_pgqueue.compat import loadable_backends, task_backends
from django_pgqueue.core.conf import script_prefix
from django_pgqueue.db.base import outermost_execute_wrapper
from django_pgqueue.execution import startup

_SET = re.compile(r"(?:^|;)\s*(?:RE)?SET\s+(?:SESSION\s+|LOCAL\s+)?\"?(TIME\s+ZONE|[\w.]+)", re.IGNORECASE)
_SET_CONFIG = re.compile(r"\bset_config\s*\(\s*'([\w.]+)'", re.IGNORECASE)
_SET_CONFIG_PARAMETER = re.compile(r"\bset_config\s*\(\s*%", re.IGNORECASE)


def run_as_in_a_worker(function: Callable[..., Any], *args: Any) -> Any:
    """Call *function* in the project's startup state. It gets the test's caches and task backends."""
    shared: list[tuple[Any, str, Any]] = [(task_backends, each.alias, each) for each in loadable_backends()]
    for alias in caches:
        with suppress(Exception):
            shared.append((caches, alias, caches[alias]))

    def call() -> Any:
        startup.restore()
        if prefix := script_prefix():  # the test may have overridden the setting
            set_script_prefix(prefix)
        for handler, alias, instance in shared:
            handler[alias] = instance
        return startup.run_isolated(function, *args)

    with ExitStack() as stack:
        for connection in connections.all(initialized_only=True):
            if connection.vendor == "postgresql":
                stack.enter_context(_undoing_settings(connection))
        return Context().run(call)


@contextmanager
def _undoing_settings(connection: Any) -> Iterator[None]:
    """
    Restore the session settings that the block's statements name.

    ``RESET ALL`` would also discard the test's own, and PostgreSQL can't list custom ones such as ``app.tenant``.
    """
    before: dict[str, str | None] = {}

    def watch(execute: Callable[..., Any], sql: Any, params: Any, *others: Any) -> Any:
        for name in _settings_named(str(sql), params) - before.keys():
            with suppress(psycopg.Error):  # in an aborted transaction, the statement fails too
                before[name] = connection.connection.execute("SELECT current_setting(%s, true)", [name]).fetchone()[0]
        return execute(sql, params, *others)

    with outermost_execute_wrapper(connection, watch):
        yield
    for name, value in before.items():
        if connection.connection is not None:  # a word such as CONSTRAINTS is no setting
            restore = "SELECT set_config(%(name)s, %(value)s, false) WHERE current_setting(%(name)s, true) <> %(value)s"
            connection.connection.execute(restore, {"name": name, "value": value or ""})


def _settings_named(sql: str, params: Any) -> set[str]:
    names = [*_SET.findall(sql), *_SET_CONFIG.findall(sql)]
    if _SET_CONFIG_PARAMETER.search(sql):
        values = params.values() if isinstance(params, dict) else params or ()
        names += [value for value in values if isinstance(value, str)]
    return {re.sub(r"\s+", "", name).lower() for name in names}
