"""
The real packages for tenants, for a project that extends ``tests.settings``. Its tenants are "blue" and "green".

The newest releases have no upper bound, because `db.tenants` uses private attributes that any release may rename.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import NamedTuple

from django.conf import settings
from django.db import connection

TENANTS = ("blue", "green")
TENANT_SQL = """
CASE current_setting('rls.current_tenant', true) WHEN '1' THEN 'blue' WHEN '2' THEN 'green' ELSE current_schema() END
"""

_DJANGO_TENANTS = """
TENANT_PACKAGE = "django_tenants"
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "django_pgqueue"]
SHARED_APPS += ["tests.integrations.tenant_site.customers"]
TENANT_APPS = ["tests.support.app"]
INSTALLED_APPS = [*SHARED_APPS, *TENANT_APPS]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
"""
_PGSCHEMAS = """
TENANT_PACKAGE = "django_pgschemas"
DATABASES["default"]["ENGINE"] = "django_pgschemas.postgresql"
DATABASE_ROUTERS = ["django_pgschemas.routers.TenantAppsRouter"]
TENANTS = {
    "public": {"APPS": ["django_pgschemas", "django_pgqueue", "tests.integrations.pgschemas_site.customers"]},
    "www": {"APPS": ["tests.support.app"], "URLCONF": "tests.urls", "DOMAINS": ["www.example"]},
    "default": {"APPS": ["tests.support.app"], "URLCONF": "tests.urls", "TENANT_MODEL": "customers.Customer"},
}
INSTALLED_APPS = [*TENANTS["public"]["APPS"], "django.contrib.contenttypes", "django.contrib.auth", "tests.support.app"]
SESSION_ENGINE = "django.contrib.sessions.backends.signed_cookies"
"""
_TENANT_SCHEMAS = """
TENANT_PACKAGE = "tenant_schemas"
DATABASES["default"]["ENGINE"] = "tenant_schemas.postgresql_backend"
INSTALLED_APPS += ["django.contrib.contenttypes"]
"""
_RLS_TENANTS = """
TENANT_PACKAGE = "django_rls_tenants"
INSTALLED_APPS += ["django.contrib.contenttypes", "django_rls_tenants"]
RLS_TENANTS = {"TENANT_MODEL": "app.Mark"}
"""
_SET_ONCE = "TENANT_LIMIT_SET_CALLS = PGSCHEMAS_LIMIT_SET_CALLS = True\n"


class Setup(NamedTuple):
    requirements: str
    settings: str


SETUPS = {
    "django-tenants": Setup("django-tenants", _DJANGO_TENANTS),
    "django-tenants, set once": Setup("django-tenants", _DJANGO_TENANTS + _SET_ONCE),
    "django-pgschemas, set once": Setup("django-pgschemas", _PGSCHEMAS + _SET_ONCE),
    "django-tenant-schemas": Setup("django-tenant-schemas", _TENANT_SCHEMAS),  # It always sets the path once.
    "django-rls-tenants": Setup("django-rls-tenants", _RLS_TENANTS),
    "django-rls-tenants, local": Setup("django-rls-tenants", _RLS_TENANTS + 'RLS_TENANTS["USE_LOCAL_SET"] = True\n'),
}


@contextmanager
def tenant_schemas() -> Iterator[None]:
    """Give each tenant a row, and a schema with a table of marks. Call this in the test's own process."""
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE customers_customer (id serial, schema_name text)")
        for name in TENANTS:
            cursor.execute(f"""
                INSERT INTO customers_customer (schema_name) VALUES ('{name}');
                CREATE SCHEMA {name};
                CREATE TABLE {name}.app_mark (LIKE app_mark INCLUDING ALL);
                CREATE TABLE {name}.django_migrations AS TABLE django_migrations; -- as migrate_schemas records them
            """)
    try:
        yield
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP SCHEMA blue, green CASCADE; DROP TABLE customers_customer")


_selection = ExitStack()


def select(name: str) -> None:
    """Select a tenant with the project's package, as its middleware does for a request."""
    if settings.TENANT_PACKAGE == "django_pgschemas":
        from django_pgschemas import Schema, activate

        activate(Schema.create(name))
    elif settings.TENANT_PACKAGE == "django_rls_tenants":
        from django_rls_tenants import tenant_context

        _selection.close()
        _selection.enter_context(tenant_context(TENANTS.index(name) + 1))
    else:
        connection.set_schema(name)


def tenant_of_next_query() -> str:
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {TENANT_SQL}")
        return cursor.fetchone()[0]
