"""A stand-in for the database backend of django-tenants 3.13, for tests that install no packages."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.conf import settings
from django.db import connections


@contextmanager
def tenant_backend() -> Iterator[Any]:
    """
    Make the default connection store its ``tenant`` in the session setting ``shop.tenant`` when it creates a cursor.

    With ``TENANT_LIMIT_SET_CALLS`` it does so once for each tenant. ``statuses`` has the transaction status after each.
    """
    wrapper = connections["default"]
    original = type(wrapper)

    class TenantWrapper(original):
        __module__ = "django_tenants.postgresql_backend.base"
        tenant, search_path_set_schemas, statuses = "public", None, []

        def set_schema(self, name):
            self.tenant, self.search_path_set_schemas = name, None

        def create_cursor(self, name=None):
            if not (getattr(settings, "TENANT_LIMIT_SET_CALLS", False) and self.search_path_set_schemas):
                self.connection.execute("SELECT set_config('shop.tenant', %s, false)", [self.tenant])
                self.search_path_set_schemas = [self.tenant]
                self.statuses.append(self.connection.info.transaction_status.name)
            return super().create_cursor(name)

    wrapper.__class__ = TenantWrapper
    try:
        yield wrapper
    finally:
        wrapper.__class__ = original
        for name in ("tenant", "search_path_set_schemas"):
            vars(wrapper).pop(name, None)
        wrapper.close()
