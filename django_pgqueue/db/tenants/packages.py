"""Adapters for django-tenants, django-tenant-schemas and django-pgschemas, and the schema that they have selected."""

from collections.abc import Callable, Collection
from functools import cache
from importlib import import_module
from typing import Any, Protocol

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.utils import load_backend

from django_pgqueue.core.conf import package_setting

NAMES = {"django_tenants", "tenant_schemas", "django_pgschemas"}
RLS_NAME = "django_rls_tenants"


class Package(Protocol):
    """How a package selects a schema. A *tenant* is an object with a ``schema_name``."""

    alias: str  # of the database that has the schemas
    public_schema: str
    own_sites: Collection[str]  # the schemas that belong to the project itself, rather than to a customer
    is_per_thread: bool  # If not, the selection is in a context variable.

    def active_schema(self) -> str: ...

    def activate(self, schema: str, tenant: Any = None) -> None:
        """Select *schema*. Without the object of its *tenant*, the package makes a placeholder."""

    def remember(self) -> Callable[[], None]:
        """Return a function that restores the current selection, even if Django has replaced the connection."""

    def tenant_model(self) -> Any:
        """Return the model of the tenants, or ``None``."""

    def name_in_catalog(self, schema: str) -> str:
        """Return the name that PostgreSQL looks for when the package puts *schema* in the search path."""


class _DjangoTenants:
    """django-tenants and django-tenant-schemas, which store the tenant in the thread's connection."""

    is_per_thread = True

    def __init__(self, name: str = "django_tenants") -> None:
        self._name = name
        self.alias = package_setting("TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)
        self.public_schema = package_setting("PUBLIC_SCHEMA_NAME", "public")
        self.own_sites: Collection[str] = {self.public_schema}

    @property
    def _connection(self) -> Any:
        return connections[self.alias]

    def active_schema(self) -> str:
        return self._connection.schema_name

    def activate(self, schema: str, tenant: Any = None) -> None:
        if tenant is None:
            self._connection.set_schema(schema)
        else:
            self._connection.set_tenant(tenant)

    def remember(self) -> Callable[[], None]:
        before = self._connection.tenant, self._connection.include_public_schema
        return lambda: self._connection.set_tenant(*before)

    def tenant_model(self) -> Any:
        return import_module(f"{self._name}.utils").get_tenant_model() if package_setting("TENANT_MODEL") else None

    def name_in_catalog(self, schema: str) -> str:
        return schema.lower() if self._name == "tenant_schemas" else schema  # That package doesn't quote it.


class _PgSchemas:
    """django-pgschemas. It can't serve a domain from the public schema, so the project's sites are *static tenants*."""

    is_per_thread = False
    public_schema = "public"

    def __init__(self) -> None:
        self._api = import_module("django_pgschemas")
        self.alias = package_setting("PGSCHEMAS_TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)
        self.own_sites: Collection[str] = {self.public_schema, *package_setting("TENANTS", {})} - {"default"}

    def active_schema(self) -> str:
        return self._api.get_current_schema().schema_name

    def activate(self, schema: str, tenant: Any = None) -> None:
        if tenant is None:
            tenant = self._api.Schema()  # create() would raise an error for an invalid name in a job's metadata.
            tenant.schema_name = schema
        self._api.activate(tenant)

    def remember(self) -> Callable[[], None]:
        before = self._api.get_current_schema()

        def restore() -> None:
            if self._api.get_current_schema() is not before:
                self._api.activate_public()  # activate() does nothing if another object has the same schema.
                self._api.activate(before)

        return restore

    def tenant_model(self) -> Any:
        return import_module("django_pgschemas.utils").get_tenant_model()

    def name_in_catalog(self, schema: str) -> str:
        return schema.lower()  # The package doesn't quote it.


@cache
def in_use() -> Package | None:
    """Return the package whose database backend the project uses. This creates no connection."""
    if names := _packages_of_engine("TENANT_DB_ALIAS") & {"django_tenants", "tenant_schemas"}:
        return _DjangoTenants(names.pop())
    if "django_pgschemas" in _packages_of_engine("PGSCHEMAS_TENANT_DB_ALIAS"):
        return _PgSchemas()
    return None


def _packages_of_engine(alias_setting: str) -> set[str]:
    database = connections.settings.get(package_setting(alias_setting, DEFAULT_DB_ALIAS))
    return packages_of(load_backend(database["ENGINE"]).DatabaseWrapper) if database else set()


def packages_of(wrapper_class: type) -> set[str]:
    """Return the packages for tenants from which a database backend derives."""
    return {each.__module__.partition(".")[0] for each in wrapper_class.__mro__} & NAMES


def is_in_use() -> bool:
    return in_use() is not None


def is_per_thread() -> bool:
    """Return whether `select` applies only to the calling thread, rather than to the caller's context."""
    return (package := in_use()) is not None and package.is_per_thread


def aliases() -> set[str]:
    """Return the aliases of the databases whose backend sets the tenant's search path."""
    return {alias for alias in connections if packages_of(connections[alias].__class__)}


def installed_packages() -> set[str]:
    """Return the project's packages that keep a tenant in the database session, including one without schemas."""
    of_backends = {name for alias in connections for name in packages_of(connections[alias].__class__)}
    of_apps = {entry.partition(".")[0] for entry in package_setting("INSTALLED_APPS", ())}
    return of_backends | (of_apps & {RLS_NAME})


def tenant_apps() -> list[str]:
    """Return the apps whose tables are created in the schemas of tenants."""
    public = package_setting("PUBLIC_SCHEMA_NAME", "public")
    kinds = dict(package_setting("TENANT_TYPES", {}))
    if isinstance(in_use(), _PgSchemas):  # Other projects may use the name of this setting too.
        kinds |= package_setting("TENANTS", {})
    apps_of_kinds = [app for name, kind in kinds.items() if name != public for app in kind.get("APPS", ())]
    return [*package_setting("TENANT_APPS", ()), *apps_of_kinds]


def active_schema() -> str | None:
    """Return the caller's schema, or ``None`` without tenants. With django-tenants, an event loop is in public."""
    package = in_use()
    return None if package is None else package.active_schema()


def is_tenant(schema: str | None) -> bool:
    return schema is not None and (package := in_use()) is not None and schema != package.public_schema


def is_tenant_request(request: Any) -> bool:
    """Return whether *request* is served in a customer's schema, whose superusers must not reach the shared queue."""
    if (package := in_use()) is None:
        return False
    schemas = {package.active_schema(), getattr(getattr(request, "tenant", None), "schema_name", None)}
    return any(schema is not None and schema not in package.own_sites for schema in schemas)
