"""Lock tables for a schema change, and keep the functions, triggers and views of `sql` installed."""

import re
import time
from collections.abc import Sequence
from functools import cache
from typing import Any

from django.db import OperationalError, transaction
from django.db.migrations.executor import MigrationExecutor

from django_pgqueue import sql

from .base import Connection, execute, fetch, is_lock_conflict

TRY_MILLISECONDS = 100
PAUSE_SECONDS = 0.3
PATIENCE_SECONDS = 1_800

MISSING_SQL = """
SELECT lower(kind) || ' ' || name
  FROM unnest(%(kinds)s::text[], %(names)s::text[]) AS expected(kind, name)
 WHERE CASE kind
           WHEN 'VIEW' THEN to_regclass(name) IS NULL
           WHEN 'FUNCTION' THEN to_regproc(name) IS NULL
           ELSE NOT EXISTS (SELECT FROM pg_trigger WHERE tgname = name AND pg_table_is_visible(tgrelid))
       END
"""

# 'R' fires only while changes are replicated.
DISABLED_SQL = """
SELECT tgrelid::regclass::text, tgname::text
  FROM pg_trigger
 WHERE tgname = ANY(%(names)s::text[]) AND pg_table_is_visible(tgrelid) AND tgenabled IN ('D', 'R')
 ORDER BY tgname
"""

HAS_TABLES_SQL = "SELECT to_regclass('django_pgqueue_deferredcall') IS NOT NULL"


def lock_tables(connection: Any, tables: Sequence[str]) -> None:
    """
    Lock *tables* exclusively in the open transaction of Django's *connection*.

    The lock is granted only when no other transaction uses the table, and every later statement queues behind the
    request. So this waits for TRY_MILLISECONDS only, and lets the others pass before it tries again.
    """
    until = time.monotonic() + PATIENCE_SECONDS
    [(before,)] = fetch(connection, "SELECT current_setting('lock_timeout')", {})
    while True:
        try:
            with transaction.atomic(using=connection.alias):
                execute(connection, f"SET LOCAL lock_timeout = '{TRY_MILLISECONDS}ms'")
                execute(connection, f"LOCK TABLE {', '.join(tables)} IN ACCESS EXCLUSIVE MODE")
            break
        except OperationalError as error:
            if not is_lock_conflict(error) or time.monotonic() > until:
                raise
        time.sleep(PAUSE_SECONDS)
    fetch(connection, "SELECT set_config('lock_timeout', %(before)s, true)", {"before": before})


def missing(connection: Connection) -> list[str]:
    """Return what the database lacks, such as ``"trigger pgqueue_lane_insert"``."""
    return [description for (description,) in fetch(connection, MISSING_SQL, _expected())]


def disabled_triggers(connection: Connection) -> list[tuple[str, str]]:
    """Return the table and the name of each of our triggers that does not fire."""
    return fetch(connection, DISABLED_SQL, _expected())


def install_missing(connection: Any) -> None:
    """Install the current SQL if the tables are up to date and lack some of it, as in tests without migrations."""
    if not missing(connection) or not fetch(connection, HAS_TABLES_SQL, {})[0][0] or unapplied_migrations(connection):
        return
    with transaction.atomic(using=connection.alias):
        lock_tables(connection, ["django_pgqueue_job", "django_pgqueue_deferredcall"])
        for name in sql.CURRENT:
            execute(connection, sql.read(name))


def may_read_migrations(connection: Connection) -> bool:
    """Whether the role may read Django's table of migrations, which workers do not need."""
    query = "SELECT has_table_privilege(to_regclass('django_migrations'), 'SELECT') IS NOT FALSE"
    return fetch(connection, query, {})[0][0]


def unapplied_migrations(connection: Any) -> list[str]:
    """Return the names of our migrations that have not been applied."""
    executor = MigrationExecutor(connection)
    targets = executor.loader.graph.leaf_nodes("django_pgqueue")
    return [each.name for each, _ in executor.migration_plan(targets) if each.app_label == "django_pgqueue"]


@cache
def _expected() -> dict[str, list[str]]:
    found = re.findall(r"^CREATE OR REPLACE (\w+) (\w+)", "\n".join(map(sql.read, sql.CURRENT)), re.MULTILINE)
    return {"kinds": [kind for kind, _ in found], "names": [name for _, name in found]}
