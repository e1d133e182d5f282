"""Each job prints what it has inherited, and leaves state for the next."""

import json
import os
import stat
from contextlib import suppress

import celery
import monitoring
import psycopg
from django.db import connections

from django_pgqueue import task

app = celery.Celery(broker="pgqueue://")

STATE_SQL = """
SELECT current_setting('work_mem') = '77MB', current_setting('lock_timeout') = '77s',
       current_setting('search_path') LIKE '%blue%'
"""


@task
def native(alias):
    report(alias)


@app.task
def bridged():
    report("default")


def report(alias):
    connection = connections[alias]
    cursor = connection.cursor()
    monitoring.thread.observers = []
    cursor.execute(STATE_SQL)
    observers = sorted(monitoring.thread.observers)
    inherited = dict(zip(["setting", "transaction", "tenant"], cursor.fetchone(), strict=True))
    inherited["handler"] = bool(connection.connection._notice_handlers)
    inherited["leftover"] = any(map(can_query, getattr(monitoring.thread, "leftovers", ())))
    line = {
        "alias": alias,
        "inherited": [name for name, is_found in inherited.items() if is_found],
        "observers": observers,
        "sockets": sum(map(is_socket, range(3, 300))),
    }
    os.write(1, f"report {json.dumps(line)}\n".encode())

    is_first = not hasattr(monitoring.thread, "leftovers")
    monitoring.thread.leftovers = [connection.connection, connection.connection.cursor()]
    connection.connection.add_notice_handler(print)
    if hasattr(connection, "set_schema"):
        connection.set_schema("blue")
    connection.cursor().execute("SET work_mem = '77MB'")
    if is_first:
        cursor.execute("BEGIN; SET LOCAL lock_timeout = '77s'")


def can_query(leftover):
    with suppress(psycopg.Error):
        leftover.execute("SELECT 1")
        return True
    return False


def is_socket(descriptor):
    with suppress(OSError):
        return stat.S_ISSOCK(os.fstat(descriptor).st_mode)
    return False
