"""A stand-in for the database backend of django-tenants, for tests that install no packages."""

from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

from django.conf import settings
from django.db import connections

from django_pgqueue.db.tenants import packages
from tests.support.projects.tenant_packages import tenant_schemas


@contextmanager
def tenant_backend() -> Iterator[Any]:
    """
    Make the default connection store its schema in the session setting ``shop.tenant`` when it creates a cursor.

    With ``TENANT_LIMIT_SET_CALLS`` it does so once for each tenant. ``statuses`` has the transaction status after each.
    """
    wrapper = connections["default"]
    original = type(wrapper)

    class TenantWrapper(original):
        __module__ = "django_tenants.postgresql_backend.base"
        tenant, schema_name, include_public_schema = SimpleNamespace(schema_name="public"), "public", True
        search_path_set_schemas, statuses = None, []

        def set_schema(self, name):
            self.set_tenant(SimpleNamespace(schema_name=name))

        def set_tenant(self, tenant, include_public=True):
            self.tenant, self.schema_name, self.search_path_set_schemas = tenant, tenant.schema_name, None

        def rollback(self):
            super().rollback()
            self.search_path_set_schemas = None

        def create_cursor(self, name=None):
            if not (getattr(settings, "TENANT_LIMIT_SET_CALLS", False) and self.search_path_set_schemas):
                self.connection.execute("SELECT set_config('shop.tenant', %s, false)", [self.schema_name])
                self.search_path_set_schemas = [self.schema_name]
                self.statuses.append(self.connection.info.transaction_status.name)
            return super().create_cursor(name)

    wrapper.__class__ = TenantWrapper
    try:
        yield wrapper
    finally:
        wrapper.__class__ = original
        for name in ("tenant", "schema_name", "search_path_set_schemas"):
            vars(wrapper).pop(name, None)
        wrapper.close()


@contextmanager
def project_with_tenants() -> Iterator[Any]:
    """Like `tenant_backend`, but the schemas "blue" and "green" exist, and the queue records and selects them."""
    with (
        tenant_schemas(),
        tenant_backend() as wrapper,
        mock.patch.object(packages, "in_use", packages._DjangoTenants),
    ):
        yield wrapper


@contextmanager
def schema_context(name: str) -> Iterator[None]:
    wrapper: Any = connections["default"]
    before = wrapper.tenant
    wrapper.set_schema(name)
    try:
        yield
    finally:
        wrapper.set_tenant(before)
