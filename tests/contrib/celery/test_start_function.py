"""The SQL function that starts a task is optional, and has a copy of the fence."""

import pytest

from django_pgqueue.db import running
from django_pgqueue.db.fence import FENCE_OF_ONE
from django_pgqueue.models import Job
from tests.support.helpers import claim_one, row, run_sql
from tests.support.jobs import enqueue
from tests.support.servers.proxy import Proxy

from .helpers import marks
from .project import tasks

pytestmark = pytest.mark.django_db(transaction=True)


def test_it_has_the_fence():
    [(source,)] = run_sql("SELECT prosrc FROM pg_proc WHERE proname = 'pgqueue_celery_start'")

    assert "".join(FENCE_OF_ONE.replace("%(fence)s::text", "fence").split()) in "".join(source.split())


@pytest.mark.direct("needs reused sessions")
@pytest.mark.parametrize("exists", [True, False])
def test_it_is_called_if_it_exists(start_celery_worker, request, exists):
    if not exists:
        run_sql("ALTER FUNCTION pgqueue_celery_start RENAME TO hidden")
        request.addfinalizer(lambda: run_sql("ALTER FUNCTION hidden RENAME TO pgqueue_celery_start"))
    for _ in range(4):
        tasks.note_session.delay()

    with Proxy.to_database() as proxy, proxy.recording() as statements:
        assert start_celery_worker("--burst", DATABASE_URL=proxy.url).wait() == 0

    assert sum("WHERE pgqueue_celery_start(" in sql for _, sql in statements) == (3 if exists else 0)
    assert marks(made_by="") == [marks()[0]] * 4


@pytest.mark.parametrize("is_last", [True, False])
@pytest.mark.parametrize("obstacle", [None, "revoked", "lost"])
def test_it_does_what_the_statement_does(is_last, obstacle):
    from django_pgqueue.contrib.celery.revocation import MAY_BE_REVOKED_SQL
    from django_pgqueue.contrib.celery.runner import START_SQL

    run_sql("INSERT INTO django_pgqueue_celery_revocation (stamp, value) VALUES ('', 'revoked')")

    def start(instead=None):
        job_id = enqueue(metadata='{"kept": 1}')
        sql, values = running.start_statement(claim_one().claim, {"added": 2}, is_last, MAY_BE_REVOKED_SQL)
        if obstacle == "lost":
            Job.objects.update(claimed_by="another worker")
        rows = run_sql(instead or sql, values | {"is_last": is_last, "values": ["other", str(obstacle)]})
        return len(rows), row(job_id, "metadata", "max_attempts", "max_refunds")

    expected = start()

    assert start(f"SELECT 1 WHERE {START_SQL}") == expected
    assert expected[0] == (obstacle is None)
