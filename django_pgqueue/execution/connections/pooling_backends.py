"""
Third-party database backends, above all those with a pool of their own, such as django-db-connection-pool.

Closing a connection returns its session to that pool, with whatever the job has set. Django's ``pool`` option is a
different matter: workers turn it off.
"""

from functools import cache
from typing import Any

import psycopg
from django.core import checks
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper


def has_own_pool(wrapper: BaseDatabaseWrapper) -> bool:
    """
    Return whether the backend of a database *wrapper* keeps sessions after ``close()``.

    Backends don't declare this, but django-db-connection-pool, django-db-geventpool and django-postgrespool2 all have
    it in the name of their package.
    """
    wrapper_class: type = type(wrapper)
    return _is_from_pooling_package(wrapper_class)


@cache
def _is_from_pooling_package(wrapper_class: type) -> bool:
    return any("pool" in base.__module__.partition(".")[0] for base in wrapper_class.__mro__)


def driver_connection(connection: Any) -> psycopg.Connection[Any] | None:
    """
    Return a wrapper's *connection* without SQLAlchemy's proxy, or ``None`` if there is no connection.

    That proxy loses psycopg's attributes when it is closed, and Django keeps it until the atomic block ends.
    """
    return getattr(connection, "dbapi_connection", connection)


def end_session(connection: Any) -> None:
    """Close a wrapper's *connection* for good. SQLAlchemy's proxy would return to its pool on ``close()``."""
    if not hasattr(connection, "invalidate"):
        connection.close()
    elif connection.is_valid:
        connection.invalidate()


def warnings_without_reuse() -> list[checks.Warning]:
    """Return a warning for each database whose sessions carry state between jobs if REUSE_CONNECTIONS is false."""
    return [
        checks.Warning(
            f"REUSE_CONNECTIONS is False, but the backend of the database {wrapper.alias!r} has its own pool, so a "
            "job sees the session settings of earlier jobs, such as their tenant.",
            hint="Remove REUSE_CONNECTIONS, or give workers an ENGINE without a pool.",
            id="django_pgqueue.W008",
        )
        for wrapper in connections.all()
        if wrapper.vendor == "postgresql" and has_own_pool(wrapper)
    ]


def is_third_party(wrapper: BaseDatabaseWrapper) -> bool:
    """Return whether *wrapper* is not Django's own. It may then hold more state, such as the tenant."""
    return not type(wrapper).__module__.startswith("django.")
