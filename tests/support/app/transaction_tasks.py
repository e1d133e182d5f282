"""Tasks that leave a transaction open."""

from asgiref.sync import sync_to_async
from django.db import connection, transaction

from django_pgqueue import task

from .models import Mark


def write():
    Mark.objects.create(note="written")


def read():
    Mark.objects.count()


def enter_atomic(use):
    transaction.atomic().__enter__()
    use()


def switch_autocommit_off(use):
    transaction.set_autocommit(False)
    use()


def begin_by_hand(use):
    with connection.cursor() as cursor:
        cursor.execute("BEGIN")
    use()


LEAVE = {
    "transaction.atomic() on the database 'default' was entered": enter_atomic,
    "autocommit is off on the database 'default'": switch_autocommit_off,
    "a transaction on the database 'default' was begun by SQL": begin_by_hand,
}
USE = {"write": write, "read": read}


@task(max_attempts=1)
def leave_open(how, use):
    LEAVE[how](USE[use])


@task(max_attempts=1)
async def leave_open_in_a_thread(how, use):
    await sync_to_async(LEAVE[how])(USE[use])


@task(max_attempts=1)
def use_database(use):
    USE[use]()


@task(max_attempts=1, atomic=True)
def enter_another_block():
    enter_atomic(write)


@task(max_attempts=1, atomic=True)
def write_atomically():
    write()
