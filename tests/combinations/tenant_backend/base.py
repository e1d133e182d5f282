"""A database backend that selects schemas as that of django-tenants does, which the plain suite doesn't install."""

from types import SimpleNamespace

from django.db.backends.postgresql import base
from psycopg.pq import TransactionStatus


class DatabaseWrapper(base.DatabaseWrapper):
    __module__ = "django_tenants.postgresql_backend.base"  # The queue recognizes the package by this.
    tenant, include_public_schema = SimpleNamespace(schema_name="public"), True

    @property
    def schema_name(self):
        return self.tenant.schema_name

    def set_schema(self, name):
        self.set_tenant(SimpleNamespace(schema_name=name))

    def set_tenant(self, tenant, include_public=True):
        self.tenant = tenant

    def create_cursor(self, name=None):
        if self.connection.info.transaction_status != TransactionStatus.INERROR:
            self.connection.execute(f"SET search_path = {self.schema_name}, public")
        return super().create_cursor(name)
