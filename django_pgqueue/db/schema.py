"""Lock tables for schema changes, and check and install the functions, triggers and views in `sql`."""

import re
import time
from collections.abc import Sequence
from functools import cache
from typing import Any

from django.db import OperationalError, transaction
from django.db.migrations.executor import MigrationExecutor

from django_pgqueue import sql

from .base import Connection, execute, fetch, is_lock_conflict

LOCK_TIMEOUT_MILLISECONDS = 100
RETRY_DELAY_SECONDS = 0.3
MAX_WAIT_SECONDS = 1_800

MISSING_SQL = """
SELECT lower(kind) || ' ' || name
  FROM unnest(%(kinds)s::text[], %(names)s::text[]) AS expected(kind, name)
 WHERE CASE kind
           WHEN 'VIEW' THEN to_regclass(name) IS NULL
           WHEN 'FUNCTION' THEN to_regproc(name) IS NULL
           ELSE NOT EXISTS (SELECT FROM pg_trigger WHERE tgname = name AND pg_table_is_visible(tgrelid))
       END
"""

# 'D' is disabled; 'R' fires only during replication.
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

    The lock is granted only when no other transaction uses the table, and all later statements queue behind the
    request. So each try waits only LOCK_TIMEOUT_MILLISECONDS, and the queued statements run before the next one.
    """
    deadline = time.monotonic() + MAX_WAIT_SECONDS
    [(before,)] = fetch(connection, "SELECT current_setting('lock_timeout')", {})
    while True:
        try:
            with transaction.atomic(using=connection.alias):
                execute(connection, f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT_MILLISECONDS}ms'")
                execute(connection, f"LOCK TABLE {', '.join(tables)} IN ACCESS EXCLUSIVE MODE")
            break
        except OperationalError as error:
            if not is_lock_conflict(error) or time.monotonic() > deadline:
                raise
        time.sleep(RETRY_DELAY_SECONDS)
    fetch(connection, "SELECT set_config('lock_timeout', %(before)s, true)", {"before": before})


def missing(connection: Connection) -> list[str]:
    """Return the database objects that are missing, such as ``"trigger pgqueue_lane_insert"``."""
    return [description for (description,) in fetch(connection, MISSING_SQL, _expected())]


def disabled_triggers(connection: Connection) -> list[tuple[str, str]]:
    """Return the table and name of each of the queue's triggers that is disabled."""
    return fetch(connection, DISABLED_SQL, _expected())


def install_missing(connection: Any) -> None:
    """Install the current SQL if the tables are up to date but objects are missing, as in tests without migrations."""
    if not missing(connection) or not fetch(connection, HAS_TABLES_SQL, {})[0][0] or unapplied_migrations(connection):
        return
    with transaction.atomic(using=connection.alias):
        lock_tables(connection, ["django_pgqueue_job", "django_pgqueue_deferredcall"])
        for name in sql.CURRENT:
            execute(connection, sql.read(name))


def may_read_migrations(connection: Connection) -> bool:
    """Return whether the role may read ``django_migrations``. Workers do not need that privilege."""
    query = "SELECT has_table_privilege(to_regclass('django_migrations'), 'SELECT') IS NOT FALSE"
    return fetch(connection, query, {})[0][0]


def unapplied_migrations(connection: Any) -> list[str]:
    """Return the names of this app's unapplied migrations."""
    executor = MigrationExecutor(connection)
    targets = executor.loader.graph.leaf_nodes("django_pgqueue")
    return [each.name for each, _ in executor.migration_plan(targets) if each.app_label == "django_pgqueue"]


@cache
def _expected() -> dict[str, list[str]]:
    found = re.findall(r"^CREATE OR REPLACE (\w+) (\w+)", "\n".join(map(sql.read, sql.CURRENT)), re.MULTILINE)
    return {"kinds": [kind for kind, _ in found], "names": [name for _, name in found]}
