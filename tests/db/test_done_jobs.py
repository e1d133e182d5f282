"""Reading the done jobs of each task. Callers filter the IDs again, so only these tests notice superfluous ones."""

import pytest
from django.db import connection

from django_pgqueue.db import done_jobs
from tests.support.helpers import run_sql
from tests.support.jobs import insert

pytestmark = pytest.mark.django_db


@pytest.fixture
def done():
    """The IDs of three done jobs for each of three tasks. A dead letter follows each."""
    ids = {"a": [], "b": [], "c": []}
    for path in [*ids] * 3:
        ids[path].append(insert("done", task_path=path))
        insert("failed", task_path=path)
    return ids


def test_only_the_tasks_done_jobs_from_an_id_are_read(done):
    first, middle, last = done["b"]

    assert done_jobs.ids_from(connection, ["b"], first + 1, 9, below=False) == [middle, last]
    assert done_jobs.ids_from(connection, ["b"], last - 1, 9, below=True) == [middle, first]
    assert done_jobs.ids_from(connection, ["b"], last, 9, below=False) == [last]
    assert done_jobs.ids_from(connection, ["b"], first, 9, below=True) == [first]


def test_each_task_has_its_own_limit(done):
    middle = done["b"][1]

    assert done_jobs.ids_from(connection, ["a", "c"], middle, 1, below=False) == [done["a"][2], done["c"][1]]
    assert done_jobs.ids_from(connection, ["a", "c"], middle, 1, below=True) == [done["a"][1], done["c"][0]]


def test_the_newest_done_job_of_each_task_is_found(done):
    run_sql("SET LOCAL statement_timeout = '5s'")  # A fault may make the recursion endless.

    assert done_jobs.newest_by_task(connection) == {path: ids[-1] for path, ids in done.items()}


def test_the_primary_key_is_not_listed():
    assert "django_pgqueue_job_pkey" not in done_jobs.indexes(connection)


@pytest.mark.parametrize(
    "statement",
    [
        "DROP INDEX pgqueue_job_done",
        "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'pgqueue_job_done'::regclass",
        "CREATE SCHEMA tenant CREATE TABLE django_pgqueue_job (); SET LOCAL search_path = tenant, public",
    ],
    ids=["missing", "being built", "in another schema"],
)
def test_an_index_that_cannot_be_used_does_not_count(statement):
    assert done_jobs.INDEX in done_jobs.indexes(connection)

    run_sql(statement)

    assert done_jobs.INDEX not in done_jobs.indexes(connection)
