"""For a moment, a proxy sends new connections to a standby that lacks the worker's claims."""

import psycopg
import pytest

from django_pgqueue.core.outcomes import Claim
from django_pgqueue.db import running
from tests.support.app import failover_tasks as tasks
from tests.support.app.tasks import nothing
from tests.support.helpers import wait_until
from tests.support.servers.postgres import ask, follow, servers
from tests.support.servers.proxy import Proxy

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def cluster():
    with servers(2, running=1) as (primary, standby):
        follow(standby, primary)
        ask(standby, "SELECT pg_wal_replay_pause()")
        wait_until(lambda: ask(standby, "SELECT pg_get_wal_replay_pause_state()") == [("paused",)])
        yield primary, standby


@pytest.fixture
def misroute(cluster, start_worker):
    """Return a function that enqueues a job for a worker whose next login reaches the *server*."""
    primary, _ = cluster
    proxy = Proxy(f"{primary.sockets}/.s.PGSQL.5432", "postgres", dbname="postgres")

    def enqueue(task, server, arguments="[]"):
        proxy._server = f"{server.sockets}/.s.PGSQL.5432"
        ask(primary, f"SELECT pgqueue_enqueue('{task.module_path}', args => '{arguments}')")

    worker = start_worker(DATABASE_URL=proxy.url, TEST_DATABASE="postgres", BACKOFF="3600", POLL_SECONDS="0.1")
    enqueue(nothing, primary)
    wait_until(lambda: ask(primary, "SELECT 1 FROM django_pgqueue_job, django_pgqueue_worker WHERE status = 'done'"))
    enqueue.worker = worker
    yield enqueue
    proxy.close()


def newest(server, columns):
    return ask(server, f"SELECT {columns} FROM django_pgqueue_job ORDER BY id DESC LIMIT 1")[0]


def test_an_atomic_job_waits_and_keeps_its_attempt(cluster, misroute):
    primary, standby = cluster

    misroute(tasks.atomic, standby, '["first"]')

    misroute.worker.wait_for_log("returned to the queue: The database server became read-only")
    assert newest(primary, "status, attempts, available_at > now()") == ("pending", 0, True)
    misroute(tasks.atomic, primary, '["second"]')
    ask(primary, "UPDATE django_pgqueue_job SET available_at = now() WHERE status = 'pending'")
    wait_until(lambda: ask(primary, "SELECT DISTINCT status, attempts FROM django_pgqueue_job") == [("done", 1)])


def test_no_later_job_reads_from_that_session(cluster, misroute):
    primary, standby = cluster
    for server in (standby, primary):
        misroute(tasks.is_on_a_standby, server)

        wait_until(lambda: newest(primary, "status") == ("done",))
        assert newest(primary, "return_value") == (server is standby,)


def test_only_the_primary_can_tell_that_a_claim_is_lost(cluster):
    with psycopg.connect(cluster[0].url) as primary, psycopg.connect(cluster[1].url) as standby:
        assert not running.is_held(primary, Claim(1, 1))
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            running.is_held(standby, Claim(1, 1))
