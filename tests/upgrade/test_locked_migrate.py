"""``migrate`` beside another process that waits for its turn in ``pg_advisory_lock()``, and so holds a snapshot."""

from contextlib import contextmanager

import pytest
from django.db import OperationalError, connection
from django.db.migrations.executor import MigrationExecutor
from django.test.utils import CaptureQueriesContext

from django_pgqueue.db.ddl import schema_locks
from django_pgqueue.migrations import _locking
from django_pgqueue.migrations._repair import repair
from tests.support.database.catalog import definitions
from tests.support.helpers import InThread, pid_of, run_sql, second_connection, sql, wait_for_waiter, wait_until
from tests.support.projects.old_workers import APP
from tests.support.projects.old_workers import empty_schema as empty_schema

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]

JOB = "django_pgqueue_job"


def migrate(database, target=None):
    executor = MigrationExecutor(database)
    executor.migrate([(APP, target)] if target else executor.loader.graph.leaf_nodes(APP))


@contextmanager
def another_waiting_for(holder, name=""):
    def wait():
        run_sql("SET deadlock_timeout = '1h'; SET application_name = %s", [name])
        run_sql("SELECT pg_advisory_xact_lock(7)")

    sql(holder, "SELECT pg_advisory_lock(7)")
    waiter = InThread(wait)
    try:
        wait_for_waiter(pid_of(holder))
        yield
    finally:
        sql(holder, "SELECT pg_advisory_unlock(7)")
        waiter.result()


@pytest.mark.parametrize("was_interrupted", [False, True])
def test_a_new_installation_finishes(empty_schema, was_interrupted):
    if was_interrupted:
        migrate(empty_schema, "0008_lane_indexes")
        sql(empty_schema, "DELETE FROM django_migrations WHERE name = '0008_lane_indexes'")

    with another_waiting_for(empty_schema):
        migrate(empty_schema)

    assert definitions(connection, "migrating") == definitions(connection)


def test_an_empty_queue_that_has_had_jobs_gets_the_same_indexes_concurrently(empty_schema):
    migrate(empty_schema, "0007_lanes")
    sql(empty_schema, "SELECT nextval(pg_get_serial_sequence(%s, 'id'))", [JOB])

    with CaptureQueriesContext(empty_schema) as queries:
        migrate(empty_schema)

    statements = "\n".join(query["sql"] for query in queries)
    assert "CREATE INDEX CONCURRENTLY" in statements
    assert "IN SHARE MODE" not in statements
    assert definitions(connection, "migrating") == definitions(connection)


@pytest.mark.parametrize(("mode", "is_locked"), [("ACCESS SHARE", True), ("ROW EXCLUSIVE", False)])
def test_a_new_table_is_locked_beside_a_reader_but_not_behind_a_writer(empty_schema, mode, is_locked):
    migrate(empty_schema, "0001_initial")

    with second_connection() as other:
        sql(other, f"BEGIN; LOCK TABLE migrating.{JOB} IN {mode} MODE")

        assert schema_locks.change_if_unused(empty_schema, JOB, lambda: None) is is_locked


def test_a_table_with_rows_is_in_use_before_the_first_job(empty_schema):
    migrate(empty_schema, "0001_initial")
    sql(empty_schema, "CREATE TABLE restored AS SELECT 1")

    assert not schema_locks.change_if_unused(empty_schema, "restored", lambda: None)


@pytest.mark.parametrize(("name", "has_remedy"), [("", True), ("pgqueue bell 1", False)])
def test_a_waiting_build_gives_the_remedy_unless_a_worker_blocks_it(monkeypatch, name, has_remedy):
    said = []
    monkeypatch.setattr(_locking, "FIRST_REPORT_SECONDS", 0.1)
    monkeypatch.setattr(_locking, "say", said.append)
    run_sql("DROP INDEX pgqueue_job_dead")

    with another_waiting_for(connection, name):
        migration = InThread(lambda: repair("default", verbosity=0))
        wait_until(lambda: said, "the report")
    migration.result()

    assert ("pg_try_advisory_lock()" in said[0]) is has_remedy


def test_a_deadlocked_build_gives_the_remedy(empty_schema):
    migrate(empty_schema, "0001_initial")

    with (
        another_waiting_for(empty_schema),
        pytest.raises(OperationalError, match=r"(?s)deadlock.*pg_try_advisory_lock"),
        _locking.changing_indexes(empty_schema, JOB),
    ):
        sql(empty_schema, f"CREATE INDEX CONCURRENTLY ON {JOB} (priority)")
