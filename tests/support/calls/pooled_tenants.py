"""
Write as the tenant "green" through a pooler whose sessions have all been left in the schema of "blue".

With ``server_round_robin``, PgBouncer gives each transaction another session. So a write goes to "blue" every time,
unless the search path is set in the write's own transaction.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import psycopg
from django.db import connection
from django_tenants.utils import schema_context

from django_pgqueue import consume_once
from tests.support.app.models import Mark

SESSIONS = 12  # more than the worker and this process use, and fewer than the pool has


@contextmanager
def as_green() -> Iterator[None]:
    with schema_context("blue"):
        Mark.objects.exists()  # Django's first connection runs queries of its own.
    with ExitStack() as stack:  # These transactions overlap, so each has its own session.
        for _ in range(SESSIONS):
            stack.enter_context(psycopg.connect(**connection.get_connection_params())).execute(
                "SET search_path = blue, public"
            )
    with schema_context("green"):
        yield


class TenantMiddleware:
    def __call__(self, context, run):
        with as_green():
            return run()


def consume(count: int) -> None:
    for number in range(count):
        with as_green(), consume_once(number, consumer="billing"):
            Mark.objects.create(note="consumed")
