"""Compare the indexes that the models imply with those in the job table's schema, and rebuild them."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import Model, UniqueConstraint

from django_pgqueue.db.base import execute, fetch

from .schema import JOB_SCHEMA, relations


class Index(NamedTuple):
    """
    An index that a model implies. *definition* is the part of CREATE INDEX from ``ON``.

    *constraint* is ``PRIMARY KEY`` or ``UNIQUE`` if the index belongs to a table constraint.
    """

    table: str
    name: str
    definition: str
    is_unique: bool
    constraint: str = ""


@dataclass(frozen=True)
class Damaged:
    """An *index* that is missing, invalid, or not attached to its constraint."""

    index: Index
    exists: bool
    is_valid: bool
    is_attached: bool


def expected(connection: BaseDatabaseWrapper, models: Sequence[type[Model]]) -> list[Index]:
    """Return every index of *models*, including those of keys and constraints."""
    return [index for model in models for index in (*_of_constraints(model), *_standalone(connection, model))]


def _of_constraints(model: type[Model]) -> Iterator[Index]:
    table = model._meta.db_table
    columns = {field.name: f'"{field.column}"' for field in model._meta.fields}

    def index(name: str, constraint: str, *fields: str) -> Index:
        return Index(table, name, f"ON {table} ({', '.join(columns[field] for field in fields)})", True, constraint)

    for field in model._meta.fields:  # PostgreSQL chooses these names
        if field.primary_key:
            yield index(f"{table}_pkey", "PRIMARY KEY", field.name)
        elif field.unique:
            yield index(f"{table}_{field.column}_key", "UNIQUE", field.name)
    for rule in model._meta.constraints:
        if isinstance(rule, UniqueConstraint) and not rule.condition:
            yield index(rule.name, "UNIQUE", *rule.fields)


def _standalone(connection: BaseDatabaseWrapper, model: type[Model]) -> Iterator[Index]:
    with connection.schema_editor(collect_sql=True, atomic=False) as editor:
        editor.create_model(model)
    for statement in editor.collected_sql:
        if found := re.fullmatch(r'CREATE (UNIQUE )?INDEX (?:CONCURRENTLY )?"(\w+)" (ON .*);', statement):
            yield Index(model._meta.db_table, found[2], found[3], bool(found[1]))


# A primary key counts under any name, because a table can have only one.
STATES_SQL = f"""
SELECT CASE WHEN indisprimary THEN owner.relname || '_pkey' ELSE class.relname::text END, indisvalid,
       EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid AND conrelid = indrelid)
  FROM pg_index
  JOIN pg_class AS class ON class.oid = indexrelid
  JOIN pg_class AS owner ON owner.oid = indrelid
 WHERE owner.relname = ANY(%(tables)s::name[]) AND owner.relnamespace = {JOB_SCHEMA}
"""


def damaged(connection: BaseDatabaseWrapper, models: Sequence[type[Model]]) -> list[Damaged]:
    """Return the damaged indexes of those *models* whose tables exist."""
    tables = [table.name for table in relations(connection, [model._meta.db_table for model in models])]
    states = {name: state for name, *state in fetch(connection, STATES_SQL, {"tables": tables})}
    found = []
    for index in expected(connection, [model for model in models if model._meta.db_table in tables]):
        is_valid, is_attached = states.get(index.name, (False, False))
        if not is_valid or (index.constraint and not is_attached):
            found.append(Damaged(index, index.name in states, is_valid, is_attached))
    return found


def rebuild(connection: BaseDatabaseWrapper, damage: Damaged) -> None:
    """Build a missing or invalid index concurrently, outside a transaction."""
    index = damage.index
    if damage.is_attached:  # it can't be dropped without its constraint
        [existing] = relations(connection, [index.name])
        execute(connection, f"REINDEX INDEX CONCURRENTLY {existing.qualified_name}")
    else:
        drop(connection, index.name)
        kind = "UNIQUE INDEX" if index.is_unique else "INDEX"
        execute(connection, f"CREATE {kind} CONCURRENTLY {index.name} {index.definition}")


def attach(connection: BaseDatabaseWrapper, index: Index) -> None:
    """Restore the constraint of *index*. This needs an exclusive lock on its table."""
    execute(connection, f"ALTER TABLE {index.table} ADD {index.constraint} USING INDEX {index.name}")


def drop(connection: BaseDatabaseWrapper, name: str) -> None:
    """Drop the index *name* concurrently, if it exists. One of that name in another schema is not ours."""
    for index in relations(connection, [name]):
        execute(connection, f"DROP INDEX CONCURRENTLY {index.qualified_name}")


def rename(connection: BaseDatabaseWrapper, name: str, new_name: str) -> None:
    """Rename the index *name*, if it exists in the job table's schema."""
    for index in relations(connection, [name]):
        execute(connection, f"ALTER INDEX {index.qualified_name} RENAME TO {new_name}")
