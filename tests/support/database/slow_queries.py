"""Each way to wait for a query. The iterator needs a `Mark`."""

from django.db import connection

from tests.support.app.models import Mark
from tests.support.helpers import run_sql


def iterate():
    list(Mark.objects.extra(where=["pg_sleep(61) IS NOT NULL"]).iterator())


def copy_out():
    with connection.cursor() as cursor, cursor.copy("COPY (SELECT pg_sleep(61)) TO STDOUT") as copy:
        list(copy)


def copy_in():
    run_sql("CREATE TEMPORARY TABLE slow (a int, b text DEFAULT pg_sleep(61))")
    with connection.cursor() as cursor, cursor.copy("COPY slow (a) FROM STDIN") as copy:
        copy.write_row([1])


def execute_many(rows):
    """psycopg uses a pipeline. It waits while it sends many rows, and otherwise while it ends the pipeline."""
    with connection.cursor() as cursor:
        cursor.executemany("SELECT pg_sleep(61), %s", [["x" * 10_000]] * rows)


SLOW_QUERIES = {
    "execute": lambda: run_sql("SELECT pg_sleep(61)"),
    "executemany": lambda: execute_many(2),
    "large executemany": lambda: execute_many(2_000),
    "iterator": iterate,
    "COPY TO": copy_out,
    "COPY FROM": copy_in,
    "callproc": lambda: connection.cursor().callproc("pg_sleep", [61]),
    "psycopg": lambda: connection.connection.execute("SELECT pg_sleep(61)"),
}
