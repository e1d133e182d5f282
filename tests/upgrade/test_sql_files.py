"""The files in ``sql.CURRENT`` define each function, trigger and view once, as the migrations build it."""

import re
from collections import Counter
from pathlib import Path

import pytest
from django.db import connection

from django_pgqueue import sql
from django_pgqueue.db.ddl import schema
from tests.support.database.catalog import definitions
from tests.support.helpers import run_sql

DROPS_SQL = """
SELECT format('DROP VIEW %I', viewname) FROM pg_views WHERE schemaname = 'public' AND viewname ~ 'pgqueue'
UNION ALL
SELECT format('DROP FUNCTION %s CASCADE', oid::regprocedure)
  FROM pg_proc
 WHERE pronamespace = 'public'::regnamespace AND proname ~ '^pgqueue_(?!celery)'
"""


def test_every_file_outside_superseded_is_current():
    assert sorted(path.stem for path in Path(sql.__path__[0]).glob("*.sql")) == sorted(sql.CURRENT)


def test_no_name_is_defined_twice():
    text = "\n".join(map(sql.read, sql.CURRENT))

    defined = Counter(re.findall(r"CREATE\s+(?:OR\s+REPLACE\s+)?(FUNCTION|TRIGGER|VIEW)\s+(\w+)", text))

    assert defined["FUNCTION", "pgqueue_lane"] == 1
    assert [name for name, count in defined.items() if count > 1] == []


@pytest.mark.parametrize("drops_first", [False, True])
def test_the_current_files_build_what_the_migrations_built(db, drops_first):
    migrated = definitions(connection)
    if drops_first:
        run_sql("; ".join(statement for (statement,) in run_sql(DROPS_SQL)))
        assert not [name for name in definitions(connection) if name.startswith("trigger ")]

    schema.install(connection)

    assert definitions(connection) == migrated
