"""What a task can leave behind in its database session, and how the next task would notice."""

from contextlib import suppress

import psycopg
from django.db import DataError, connection, transaction
from psycopg.rows import dict_row
from psycopg.types.numeric import FloatLoader

from django_pgqueue.execution.connections.wrappers import reset_connections
from tests.support.helpers import InThread, sql


def run_jobs_of_a_slot(*tasks):
    """Run *tasks* in one thread, as its jobs, and return what each has returned."""

    def run():
        answers = []
        for task in tasks:
            answers.append(task())
            reset_connections()
        return answers

    return InThread(run).result()


STATE_SQL = """
SELECT current_setting('search_path'), current_setting('statement_timeout'), current_setting('TimeZone'),
    current_setting('transaction_read_only'), current_setting('transaction_isolation'), current_user,
    to_regclass('pg_temp.left_behind')::text, (SELECT array_agg(name) FROM pg_prepared_statements),
    (SELECT array_agg(name) FROM pg_cursors WHERE is_holdable), (SELECT array_agg(c) FROM pg_listening_channels() c),
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()), 1.5::numeric
"""


def state():
    """Return what a task can find out about its session, and about psycopg's connection to it."""
    [answer] = sql(connection, STATE_SQL)
    raw = connection.connection
    return {
        "server": list(answer),
        "types": [type(value) for value in answer],
        "psycopg": (raw.autocommit, raw.read_only, raw.isolation_level, raw.deferrable, raw.prepare_threshold),
        "rows": (raw.row_factory, raw.cursor_factory, raw.server_cursor_factory),
        "handlers": (list(raw._notice_handlers), list(raw._notify_handlers)),
        "django": (connection.in_atomic_block, connection.get_autocommit(), connection.isolation_level),
    }


def statement(text):
    return lambda: sql(connection, text)


def raw(**attributes):
    def task():
        connection.ensure_connection()
        for name, value in attributes.items():
            setattr(connection.connection, name, value)

    return task


def enter_atomic():
    transaction.atomic().__enter__()
    sql(connection, "SELECT 1")


def fail_in_a_transaction():
    enter_atomic()
    with suppress(DataError):  # division by zero
        sql(connection, "SELECT 1 / 0")


def listen_to_notices():
    connection.ensure_connection()
    connection.connection.add_notice_handler(print)
    connection.connection.add_notify_handler(print)


def load_numerics_as_floats():
    connection.ensure_connection()
    connection.connection.adapters.register_loader("numeric", FloatLoader)


LEFT = {
    "a setting": statement("SET search_path = pg_catalog"),
    "a limit": statement("SET statement_timeout = '7s'"),
    "a time zone": statement("SET TimeZone = 'Asia/Tokyo'"),
    "a role": statement("SET ROLE pg_monitor"),
    "a temporary table": statement("CREATE TEMPORARY TABLE left_behind (x int)"),
    "a prepared statement": statement("PREPARE left_behind AS SELECT 1"),
    "a cursor": statement("DECLARE left_behind CURSOR WITH HOLD FOR SELECT 1"),
    "a channel": statement("LISTEN left_behind"),
    "an advisory lock": statement("SELECT pg_advisory_lock(99)"),
    "a transaction": statement("BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY"),
    "an atomic block": enter_atomic,
    "a transaction that has failed": fail_in_a_transaction,
    "autocommit off": lambda: transaction.set_autocommit(False),
    "psycopg's read_only": raw(read_only=True),
    "psycopg's isolation_level": raw(isolation_level=psycopg.IsolationLevel.SERIALIZABLE),
    "psycopg's row_factory": raw(row_factory=dict_row),
    "psycopg's cursor_factory": raw(cursor_factory=psycopg.Cursor),
    "psycopg's adapters": load_numerics_as_floats,
    "psycopg's handlers": listen_to_notices,
}
