"""Operations that several migrations share. Django's migration loader ignores modules with a leading underscore."""

from collections.abc import Sequence
from typing import Any

from django.contrib.postgres.operations import AddIndexConcurrently, RemoveIndexConcurrently
from django.db import migrations
from django.db.migrations.operations.base import Operation

from django_pgqueue.db.schema import lock_tables


def copy_privileges(source: str, target: str, privileges: str = "privilege_type") -> str:
    """
    Return SQL that gives every role its privileges on the table *source* on *target*, too.

    *privileges* is an expression for what to grant instead, or NULL for nothing.
    """
    return f"""
DO $$
DECLARE
    given record;
BEGIN
    FOR given IN
        SELECT {privileges} AS privileges, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
          FROM pg_class, aclexplode(COALESCE(relacl, acldefault('r', relowner)))
         WHERE oid = '{source}'::regclass
    LOOP
        CONTINUE WHEN given.privileges IS NULL;
        EXECUTE format('GRANT %s ON {target} TO %s', given.privileges, given.role);
    END LOOP;
END $$
"""


class WithShortLock(migrations.SeparateDatabaseAndState):
    """Run *operations* that need an exclusive lock on the tables of *model_names*; see `lock_tables`."""

    def __init__(self, model_names: Sequence[str], *operations: Operation) -> None:
        super().__init__(database_operations=operations, state_operations=operations)
        self.model_names = model_names

    def deconstruct(self) -> Any:
        return type(self).__name__, [self.model_names, *self.database_operations], {}

    def describe(self) -> str:
        return "; ".join(operation.describe() for operation in self.database_operations)

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        self._lock(app_label, schema_editor, from_state)
        super().database_forwards(app_label, schema_editor, from_state, to_state)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        self._lock(app_label, schema_editor, from_state)
        super().database_backwards(app_label, schema_editor, from_state, to_state)

    def _lock(self, app_label: str, schema_editor: Any, state: Any) -> None:
        connection = schema_editor.connection
        models = [state.apps.get_model(app_label, name) for name in self.model_names]
        tables = [model._meta.db_table for model in models if self.allow_migrate_model(connection.alias, model)]
        if connection.vendor == "postgresql" and tables and not schema_editor.collect_sql:
            lock_tables(connection, tables)


class _OnPostgreSQL(Operation):
    """Does nothing on a project's databases of other kinds."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_forwards(app_label, schema_editor, from_state, to_state)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_backwards(app_label, schema_editor, from_state, to_state)


class RunPostgreSQL(_OnPostgreSQL, migrations.RunSQL):
    """Run SQL that only PostgreSQL understands."""


class AddIndexBeside(_OnPostgreSQL, AddIndexConcurrently):
    """
    Build an index concurrently.

    An interrupted build leaves an invalid index, so any existing one is dropped first.
    """

    def database_forwards(self, app_label, schema_editor, from_state, to_state):
        if schema_editor.connection.vendor == "postgresql":
            schema_editor.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {self.index.name}")
        super().database_forwards(app_label, schema_editor, from_state, to_state)


class RemoveIndexBeside(_OnPostgreSQL, RemoveIndexConcurrently):
    """Drop an index concurrently."""
