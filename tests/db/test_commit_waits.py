"""Which sessions count as hanging commits. tests/faults/test_hanging_commits.py has real standbys and disks."""

from contextlib import closing

import pytest
from django.db import ProgrammingError, connection, transaction

from django_pgqueue.db.client.connection import Session
from django_pgqueue.db.monitoring import commits
from tests.support.database.roles import worker_role  # noqa: F401
from tests.support.helpers import database_alias, run_sql, sql

pytestmark = pytest.mark.django_db(transaction=True)

WAITING_COMMIT = {
    "wait_event_type": "'IPC'",
    "wait_event": "'SyncRep'",
    "datname": "current_database()",
    "application_name": "'pgqueue child 1 abc'",
    "query_start": "statement_timestamp()",
    "backend_xid": "NULL::xid",
}


@pytest.fixture(autouse=True)
def _no_patience(monkeypatch):
    monkeypatch.setattr(commits, "HANGING_SECONDS", 0.0)


def cause(synchronous_commit="on", **changes):
    """Return what a session with these columns is found to wait for. A temporary view hides the real sessions."""
    columns = ", ".join(f"{value} AS {name}" for name, value in (WAITING_COMMIT | changes).items())
    with transaction.atomic():
        run_sql(f"SET LOCAL synchronous_commit = {synchronous_commit}")
        run_sql(f"CREATE TEMPORARY VIEW pg_stat_activity AS SELECT {columns}")
        hanging = commits.oldest_hanging(connection)
        transaction.set_rollback(True)
    return hanging and ("disk" if hanging.standby_names is None else "standby")


@pytest.mark.parametrize(
    ("kind", "event", "synchronous_commit", "expected"),
    [
        ("IPC", "SyncRep", "on", "standby"),
        ("IPC", "SyncRep", "local", None),
        ("IO", "WALSync", "on", "disk"),
        ("IO", "WalSync", "local", "disk"),
        ("LWLock", "WALWrite", "on", "disk"),
        ("Client", "ClientRead", "on", None),
        ("Lock", "transactionid", "on", None),
        ("IO", "DataFileRead", "on", None),
        ("Activity", "WalSenderMain", "on", None),
    ],
)
def test_only_a_wait_for_a_standby_or_the_write_ahead_log_counts(kind, event, synchronous_commit, expected):
    assert cause(synchronous_commit, wait_event_type=f"'{kind}'", wait_event=f"'{event}'") == expected


@pytest.mark.parametrize(
    "change",
    [
        {"datname": "'other'"},
        {"application_name": "'shop'"},
        {"application_name": "'pgqueue task 1bc'"},
        {"query_start": "statement_timestamp() + interval '1 hour'"},
        {"query_start": "pg_conf_load_time()"},
    ],
    ids=str,
)
def test_the_commits_of_others_and_those_that_are_too_new_or_too_old_do_not_count(change):
    assert cause(**change) is None


def test_a_change_of_a_roles_settings_hides_only_earlier_commits(worker_role):  # noqa: F811
    [(earlier,)] = run_sql("SELECT pg_current_xact_id()::xid::text")
    worker_role.alter("SET synchronous_commit = off")
    [(later,)] = run_sql("SELECT pg_current_xact_id()::xid::text")

    assert [cause(backend_xid=f"'{each}'::xid") for each in (earlier, later)] == [None, "standby"]


@pytest.mark.parametrize(
    "privilege",
    ["SELECT ON pg_stat_activity", "EXECUTE ON FUNCTION pg_stat_get_activity", "SELECT ON pg_db_role_setting"],
)
def test_a_role_that_may_not_see_sessions_can_still_connect(worker_role, privilege):  # noqa: F811
    run_sql(f"REVOKE {privilege} FROM PUBLIC")
    try:
        with database_alias("restricted", user=worker_role.name) as restricted:
            with pytest.raises(ProgrammingError):
                sql(restricted, "SELECT FROM pg_stat_activity WHERE EXISTS (SELECT FROM pg_db_role_setting)")

            with closing(Session("restricted", "pgqueue test")) as session:
                assert not session.connection.closed
    finally:
        run_sql(f"GRANT {privilege} TO PUBLIC")
