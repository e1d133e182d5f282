"""A call of the bridge returns the connections that it takes from a pool, because its thread may end at any time."""

import asyncio
from contextlib import closing

import pytest
from celery import group
from django.db import DatabaseError, connections, transaction
from django.tasks import task_backends

from django_pgqueue import sources
from django_pgqueue.contrib.celery import outside_transaction
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.helpers import run_sql

from .helpers import marks
from .project import tasks

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def unconnected():
    """Replace the default wrapper with one that has not connected yet, as in a new thread."""
    own = connections["default"]
    with closing(own.copy()) as wrapper:
        connections["default"] = wrapper
        yield wrapper
        connections["default"] = own
    wrapper.close_pool()


@pytest.fixture
def pooled(unconnected):
    unconnected.settings_dict["CONN_MAX_AGE"] = 0
    unconnected.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1}
    return unconnected


def on_channel(app, function):
    with app.connection_for_write() as broker:
        return function(broker.default_channel)


CALLS = {
    "delay": lambda app: tasks.add.delay(1, 2),
    "send_task": lambda app: app.send_task("elsewhere.add"),
    "group": lambda app: group(tasks.add.s(1, 2), tasks.add.s(3, 4)).delay(),
    "outside a transaction": lambda app: outside_transaction()(tasks.add.delay)(1, 2),
    "ping": lambda app: app.control.ping(),
    "inspect": lambda app: app.control.inspect().active_queues(),
    "revoke": lambda app: app.control.revoke("unknown"),
    "purge": lambda app: app.control.purge(),
    "declare": lambda app: on_channel(app, lambda channel: channel.queue_declare("celery", passive=True)),
    "list": lambda app: on_channel(app, lambda channel: channel.client.lrange("celery", 0, -1)),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_returns_its_connection(app, pooled, name):
    for _ in range(2):
        CALLS[name](app)

        assert pooled.connection is None
        assert pooled.pool.get_stats()["pool_available"] == 1


@pytest.mark.parametrize("has_own_pool", [True, False])
def test_a_call_returns_the_connection_of_a_pooling_backend_and_keeps_any_other(unconnected, has_own_pool):
    if has_own_pool:
        unconnected.__class__ = type("DatabaseWrapper", (type(unconnected),), {"__module__": "dj_db_conn_pool"})

    tasks.add.delay(1, 2)

    assert (unconnected.connection is None) == has_own_pool


def test_short_lived_threads_share_a_pool_of_one(pooled, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(connections.settings, "default", pooled.settings_dict)
        for note in "abc":
            asyncio.run(asyncio.to_thread(tasks.note.delay, note))
    run_jobs()

    assert marks() == ["a", "b", "c"]


@pytest.mark.parametrize("statement", ["SELECT 1 / 0", "SELECT pg_terminate_backend(pg_backend_pid())"])
def test_a_failed_call_returns_its_connection(pooled, statement):
    with pytest.raises(DatabaseError):
        sources.call_synchronously(lambda: run_sql(statement), task_backends["default"])

    assert pooled.connection is None


def test_the_projects_connection_is_kept(pooled):
    pooled.ensure_connection()

    tasks.add.delay(1, 2)

    assert pooled.connection is not None


def test_a_call_is_rolled_back_with_its_atomic_block(pooled):
    with transaction.atomic():
        tasks.add.delay(1, 2)
        assert Job.objects.exists()
        transaction.set_rollback(True)

    assert not Job.objects.exists()


def test_without_autocommit_the_project_can_commit_the_call(pooled):
    pooled.settings_dict["AUTOCOMMIT"] = False

    tasks.add.delay(1, 2)
    transaction.commit()

    assert Job.objects.exists()


def test_a_transaction_that_django_does_not_know_of_is_kept(pooled):
    sources.call_synchronously(lambda: run_sql("BEGIN"), task_backends["default"])

    assert pooled.connection is not None


def test_without_a_pool_the_next_call_needs_no_login(unconnected):
    tasks.add.delay(1, 2)

    assert unconnected.connection is not None
