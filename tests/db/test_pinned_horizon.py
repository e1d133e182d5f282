"""The cost of a claim while a long transaction blocks vacuum."""

import pytest

from django_pgqueue.db import claim as claiming
from tests.support.database.plans import EXPLAIN, Plan, copy_tables, fill
from tests.support.helpers import second_connection, sql, worker_session

pytestmark = [pytest.mark.system, pytest.mark.django_db]


@pytest.fixture
def pinned_table(django_db_setup, django_db_blocker):
    """A session with 20,000 finished and 1,000 pending jobs and a long transaction, and the scan cursor."""
    with django_db_blocker.unblock(), worker_session() as session, second_connection() as old:
        connection = session.connection
        copy_tables(connection)
        sql(old, "BEGIN ISOLATION LEVEL REPEATABLE READ")
        sql(old, "SELECT count(*) FROM django_pgqueue_job")
        fill(connection, "pending", 126_000)
        sql(connection, "DELETE FROM django_pgqueue_job WHERE (queue_name, priority) <> ('queue 0', 0)")
        sql(
            connection,
            "UPDATE django_pgqueue_job SET status = 'done', finished_at = now()"
            " WHERE id IN (SELECT id FROM django_pgqueue_job ORDER BY available_at, id LIMIT 20000)",
        )
        sql(connection, "VACUUM ANALYZE django_pgqueue_job")
        [scan_cursor] = sql(
            connection,
            "SELECT EXTRACT(EPOCH FROM available_at)::float8, id FROM django_pgqueue_job"
            " WHERE status = 'pending' ORDER BY available_at, id LIMIT 1",
        )
        yield session, scan_cursor
        sql(connection, "DROP SCHEMA plans CASCADE")


@pytest.mark.parametrize("count", [1, 2], ids=["one range", "ranges"])
def test_claim_from_the_cursor_skips_dead_index_entries(pinned_table, count):
    session, scan_cursor = pinned_table

    def pages(cursor_at, cursor_id):
        ranges = [
            claiming.QueueRange("queue 0", priority, 0.0, 0, 0.0, cursor_at, cursor_id) for priority in range(count)
        ]
        statement, parameters = claiming.claim_statement(ranges, "host:1:a/1", 10, 60)
        with session.transaction() as connection:
            plan = Plan(sql(connection, EXPLAIN + statement, parameters)[0][0])
            sql(connection, "ROLLBACK")
        return plan.buffers

    assert pages(float("-inf"), 0) > 1_000, "there is nothing to walk over, so this would show nothing"
    assert pages(*scan_cursor) < 300
