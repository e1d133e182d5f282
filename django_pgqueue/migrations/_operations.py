"""Operations that several migrations share. Django takes no module for a migration whose name begins like this one."""

import time
from collections.abc import Sequence
from typing import Any

from django.contrib.postgres.operations import AddIndexConcurrently, RemoveIndexConcurrently
from django.db import OperationalError, migrations, transaction
from django.db.migrations.operations.base import Operation

from ..statements.database import is_lock_conflict

TRY_MILLISECONDS = 100
PAUSE_SECONDS = 0.3
PATIENCE_SECONDS = 1_800


class WithShortLock(migrations.SeparateDatabaseAndState):
    """
    Run *operations* that need an exclusive lock on the tables of *model_names*, in either direction.

    The lock is granted only when no other transaction uses the table, and every later statement queues behind a
    migration that waits. So this waits for TRY_MILLISECONDS only, and lets the others pass before it tries again.
    """

    def __init__(self, model_names: Sequence[str], *operations: Operation) -> None:
        super().__init__(database_operations=operations, state_operations=operations)
        self.model_names = model_names

    def deconstruct(self) -> Any:
        return type(self).__name__, [self.model_names, *self.database_operations], {}

    def describe(self) -> str:
        return "; ".join(operation.describe() for operation in self.database_operations)

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        self._lock(app_label, schema_editor, from_state)
        self._runnable(schema_editor).database_forwards(app_label, schema_editor, from_state, to_state)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        self._lock(app_label, schema_editor, from_state)
        self._runnable(schema_editor).database_backwards(app_label, schema_editor, from_state, to_state)

    def _runnable(self, schema_editor: Any) -> Operation:
        """Leave out Python code for ``sqlmigrate``, as Django does with operations that are not nested."""
        return migrations.SeparateDatabaseAndState(
            [each for each in self.database_operations if each.reduces_to_sql or not schema_editor.collect_sql]
        )

    def _lock(self, app_label: str, schema_editor: Any, state: Any) -> None:
        connection = schema_editor.connection
        models = [state.apps.get_model(app_label, name) for name in self.model_names]
        tables = ", ".join(
            model._meta.db_table for model in models if self.allow_migrate_model(connection.alias, model)
        )
        if connection.vendor != "postgresql" or schema_editor.collect_sql or not tables:
            return
        until = time.monotonic() + PATIENCE_SECONDS
        with connection.cursor() as cursor:
            cursor.execute("SELECT current_setting('lock_timeout')")
            [before] = cursor.fetchone()
            while True:
                try:
                    with transaction.atomic(using=connection.alias):
                        cursor.execute(f"SET LOCAL lock_timeout = '{TRY_MILLISECONDS}ms'")
                        cursor.execute(f"LOCK TABLE {tables} IN ACCESS EXCLUSIVE MODE")
                    break
                except OperationalError as error:
                    if not is_lock_conflict(error) or time.monotonic() > until:
                        raise
                time.sleep(PAUSE_SECONDS)
            cursor.execute("SELECT set_config('lock_timeout', %s, true)", [before])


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
    Build an index while others write to the table.

    If that was broken off, PostgreSQL keeps an index that it does not use. So another try deletes it first.
    """

    def database_forwards(self, app_label, schema_editor, from_state, to_state):
        if schema_editor.connection.vendor == "postgresql":
            schema_editor.execute(f"DROP INDEX CONCURRENTLY IF EXISTS {self.index.name}")
        super().database_forwards(app_label, schema_editor, from_state, to_state)


class RemoveIndexBeside(_OnPostgreSQL, RemoveIndexConcurrently):
    """Delete an index while others write to the table."""
