"""Read what a schema contains, and watch which of its relations a connection locks."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from psycopg.pq import TransactionStatus

from tests.support.helpers import sql

CATALOG_SQL = """
WITH relation AS (
    SELECT * FROM pg_class WHERE relnamespace = %(schema)s::regnamespace AND relname ~ 'pgqueue'
), object(name, oid, definition) AS (
    SELECT relname::text, oid,
           concat_ws(' ', relkind, ARRAY(SELECT unnest(reloptions) ORDER BY 1),
                     COALESCE(relacl, acldefault('r', relowner)), pg_get_viewdef(oid), pg_get_indexdef(oid),
                     (SELECT indisvalid FROM pg_index WHERE indexrelid = relation.oid))
      FROM relation
    UNION ALL
    SELECT relname || '.' || attname, relation.oid,
           concat_ws(' ', format_type(atttypid, atttypmod), attnotnull, attidentity, pg_get_expr(adbin, adrelid))
      FROM relation
      JOIN pg_attribute ON attrelid = relation.oid AND attnum > 0 AND NOT attisdropped AND relkind = 'r'
      LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    UNION ALL
    SELECT 'constraint ' || conname, oid, pg_get_constraintdef(oid)
      FROM pg_constraint WHERE conrelid IN (SELECT oid FROM relation)
    UNION ALL
    SELECT 'trigger ' || tgname, oid, concat_ws(' ', pg_get_triggerdef(oid), tgenabled)
      FROM pg_trigger WHERE tgrelid IN (SELECT oid FROM relation) AND NOT tgisinternal
    UNION ALL
    SELECT 'function ' || proname, oid, concat_ws(' ', pg_get_functiondef(oid), proacl)
      FROM pg_proc WHERE pronamespace = %(schema)s::regnamespace AND proname ~ 'pgqueue'
)
SELECT name, oid, regexp_replace(definition, '\\m' || %(schema)s || '\\M\\.?', '', 'g') FROM object
"""


def catalog(connection: Any, schema: str = "public") -> dict[str, tuple[int, str]]:
    """Return the OID and the definition of each of the queue's objects in *schema*. A new OID reveals a rebuild."""
    return {name: (oid, definition) for name, oid, definition in sql(connection, CATALOG_SQL, {"schema": schema})}


def definitions(connection: Any, schema: str = "public") -> dict[str, str]:
    """Return `catalog` in a form that is equal for equal schemas."""
    return {name: definition for name, (_, definition) in catalog(connection, schema).items()}


EXCLUSIVE_LOCKS_SQL = """
SELECT relation, (SELECT setting::int FROM pg_settings WHERE name = 'lock_timeout')
  FROM pg_locks
 WHERE pid = pg_backend_pid() AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
"""
RELATIONS_SQL = "SELECT oid, relname::text FROM pg_class WHERE relkind IN ('r', 'v') AND relname ~ 'pgqueue'"


@contextmanager
def exclusive_lock_timeouts(connection: Any) -> Iterator[dict[str, float]]:
    """Collect the longest ``lock_timeout``, in milliseconds, with which each existing table or view was locked."""
    timeouts: dict[str, float] = {}
    unlocked: dict[int, str] = {}  # those that existed when the transaction began

    def watch(execute: Any, *arguments: Any) -> Any:
        session = connection.connection
        if session.info.transaction_status == TransactionStatus.IDLE:
            unlocked.update(sql(session, RELATIONS_SQL))
        result = execute(*arguments)
        for oid, milliseconds in sql(session, EXCLUSIVE_LOCKS_SQL):
            if (name := unlocked.pop(oid, None)) and not arguments[0].endswith("NOWAIT"):
                timeouts[name] = max(timeouts.get(name, 0), milliseconds or float("inf"))
        return result

    with connection.execute_wrapper(watch):
        yield timeouts
