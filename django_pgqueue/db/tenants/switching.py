"""Run code in the schema of a job, and select the caller's schema again afterward."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from django.db import Error, connections, models
from django.db.models.expressions import RawSQL

from django_pgqueue.exceptions import UnknownSchema

from . import packages
from .ownership import KEY


def select(schema: str | None) -> None:
    """
    If *schema* is a tenant's, select it, with the tenant's object as in a request. Call this in the public schema.

    Raise `UnknownSchema` if it is missing. PostgreSQL would ignore it, and use the tables of the public schema.
    """
    if schema is None or (package := packages.in_use()) is None or schema == package.public_schema:
        return
    tenant = _tenant_with_schema(package, schema)
    if tenant is None and not _schema_exists(package, schema):
        raise UnknownSchema(
            f"The schema {schema!r} in the job's metadata[{KEY!r}] doesn't exist. Was it deleted or renamed?"
        )
    package.activate(schema, tenant)


SCHEMA_EXISTS_SQL = "EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = %s::text)"


def _tenant_with_schema(package: packages.Package, schema: str) -> Any:
    """Return the tenant's object if both it and its schema exist. Like ``schema_context()``, a job needs no object."""
    if schema in package.own_sites or not hasattr(model := package.tenant_model(), "schema_name"):
        return None
    exists = RawSQL(SCHEMA_EXISTS_SQL, [package.name_in_catalog(schema)], output_field=models.BooleanField())
    return model._base_manager.using(package.alias).filter(exists, schema_name=schema).first()


def _schema_exists(package: packages.Package, schema: str) -> bool:
    with connections[package.alias].cursor() as cursor:
        cursor.execute(f"SELECT {SCHEMA_EXISTS_SQL}", [package.name_in_catalog(schema)])
        return cursor.fetchone()[0]


@contextmanager
def restoring() -> Iterator[None]:
    """Select the caller's tenant again after the block, which may select another or replace Django's connections."""
    with ExitStack() as stack:
        if (package := packages.in_use()) is not None:
            stack.callback(package.remember())
        yield


@contextmanager
def in_public() -> Iterator[None]:
    """Start the block in the public schema, as a worker starts a job."""
    with restoring():
        if (package := packages.in_use()) is not None:
            package.activate(package.public_schema)
        yield


@contextmanager
def in_schema(schema: str | None) -> Iterator[None]:
    """
    Run the block in the *schema* of a job or schedule. Without one, that is the public schema.

    If it can't be selected, the block still runs, so that a receiver can alert. Its queries in that schema then fail.
    """
    with in_public(), ExitStack() as stack:
        try:
            select(schema)
        except (UnknownSchema, Error) as error:
            package = packages.in_use()
            assert package is not None and schema is not None
            package.activate(schema)
            for alias in packages.aliases():
                stack.enter_context(connections[alias].execute_wrapper(_refusing_queries(schema, str(error))))
        yield


def _refusing_queries(schema: str, reason: str) -> Callable[..., Any]:
    def refuse(execute: Callable[..., Any], *query: Any) -> Any:
        if packages.active_schema() == schema:
            raise UnknownSchema(f"No query can run in the schema {schema!r}. {reason}")
        return execute(*query)

    return refuse
