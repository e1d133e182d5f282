"""Imports that make short queries until they are interrupted. Events go to a file, which no rollback undoes."""

from contextlib import nullcontext, suppress
from pathlib import Path

from django.db import DataError, connection, transaction

from django_pgqueue import task

from .models import Mark


def query():
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO imported VALUES (1)")


def block():
    with transaction.atomic():
        query()


def savepoints():
    with transaction.atomic():
        block()
        block()


def rollback():
    with suppress(DataError), transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT 1 / 0")


def callback():
    with transaction.atomic():
        query()
        transaction.on_commit(block)


def many():
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.executemany("INSERT INTO imported VALUES (%s)", [[1], [2]])


def copy():
    with connection.cursor() as cursor, cursor.copy("COPY imported FROM STDIN") as rows:
        rows.write_row([1])


def iterate():
    list(Mark.objects.all()[:3].iterator(chunk_size=1))


STEPS = {each.__name__: each for each in (query, block, savepoints, rollback, callback, many, copy, iterate)}


@task(max_attempts=1)
def repeat(path, step, in_transaction):
    with connection.cursor() as cursor:
        cursor.execute("CREATE TEMPORARY TABLE imported (number int)")
    with Path(path).open("a", buffering=1) as events:
        try:
            print("started", file=events)
            with transaction.atomic() if in_transaction else nullcontext():
                while True:
                    try:
                        STEPS[step]()
                    except Exception as error:
                        print(f"skipped a row after {error!r}", file=events)
                        return
        finally:
            Mark.objects.create(note=Path(path).name)
