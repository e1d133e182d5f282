"""
Everything that the queue knows about packages that give each tenant a schema.

With one of these `packages`, whatever is stored on behalf of a caller records the caller's schema (`ownership`), and a
job runs in that schema (`switching`). `rollbacks` keeps the tenant selected when a transaction of ours is undone.
"""

# ruff: noqa: F401
# mypy: implicit-reexport
from .ownership import IsOwnRow, check_owner, is_own_job, runs_in_own_schema, schema_in, schema_sql, with_schema
from .packages import (
    active_schema,
    aliases,
    installed_packages,
    is_in_use,
    is_per_thread,
    is_tenant,
    is_tenant_request,
    tenant_apps,
)
from .rollbacks import forget_rls_tenant, forget_search_path
from .switching import in_public, in_schema, restoring, select
