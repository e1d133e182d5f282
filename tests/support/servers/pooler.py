"""PgBouncer in front of the test server, for workers to connect through."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections

from tests.support.servers.pgbouncer_server import PgBouncer


@contextmanager
def pgbouncer(mode: str, **options) -> Iterator[str]:
    """Run a `PgBouncer`, and yield the URL of a database "postgres" through it."""
    with pooler_of_test_server(mode, **options) as pooler:
        yield pooler.url


def pooler_of_test_server(mode: str, **options) -> PgBouncer:
    parameters = connections["default"].get_connection_params()
    server = {name: parameters[name] for name in ("host", "port", "user", "password") if parameters.get(name)}
    return PgBouncer(server, mode, **options)
