"""A database role for workers."""

import pytest
from django.db import connections

from tests.support.helpers import run_sql


class WorkerRole:
    """A role with privileges on the tables only. See the fixture."""

    name = "pgqueue_test_worker"

    def __init__(self, url):
        self.url = url

    def alter(self, what):
        run_sql(f"ALTER ROLE pgqueue_test_worker {what}")


@pytest.fixture
def worker_role():
    """A role for workers, whose settings and limits may be changed."""
    connections["default"].ensure_connection()
    info = connections["default"].connection.info
    run_sql(f"CREATE ROLE pgqueue_test_worker LOGIN PASSWORD '{info.password}'")
    run_sql("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO pgqueue_test_worker")
    password = f":{info.password}" if info.password else ""
    place = f"/{info.dbname}?host={info.host}&port={info.port}"
    yield WorkerRole(f"postgres://pgqueue_test_worker{password}@{place}")
    run_sql("SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE usename = 'pgqueue_test_worker'")
    run_sql("DROP OWNED BY pgqueue_test_worker")
    run_sql("DROP ROLE pgqueue_test_worker")
