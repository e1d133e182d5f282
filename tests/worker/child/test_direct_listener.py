"""A worker's only child receives job notifications without going through the supervisor."""

import os
import select

import pytest

from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.worker.child.direct_listener import DirectListener
from django_pgqueue.worker.child.lifecycle import Child
from django_pgqueue.worker.config import max_claims
from django_pgqueue.worker.ipc.claim_table import ClaimTable
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import PATIENCE_SECONDS, InThread, run_sql, wait_until, worker_config, worker_session
from tests.support.workers import wait_for_mark

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def claim_table():
    """The claim table of a child whose worker is the leader."""
    claim_table = ClaimTable.create(max_claims(4))
    claim_table.set_vitals(leader_since=1.0)
    yield claim_table
    claim_table.close()


@pytest.fixture
def session():
    with worker_session() as session:
        yield session


def notify(queue_name="default"):
    run_sql(f"NOTIFY {CHANNEL}, '{queue_name}'")


def is_notified(child):
    """Whether a notification arrives within a second."""
    select.select(child.descriptors, [], [], 1)
    return child.receive()


def listening(session, claim_table, **changes):
    """Return a listener that has started listening, and consume its initial request to scan."""
    child = DirectListener(worker_config(**changes), session, claim_table)
    child.listen_if_leader()
    assert child.receive()
    return child


def channels(session):
    return [name for (name,) in session.connection.execute("SELECT pg_listening_channels()")]


def test_only_child_listens_while_its_worker_is_leader(session, claim_table):
    child = listening(session, claim_table)
    assert claim_table.vitals().listening_since
    notify()
    assert is_notified(child)

    claim_table.set_vitals(leader_since=0.0)
    child.listen_if_leader()
    assert (claim_table.vitals().listening_since, child.descriptors, channels(session)) == (0, [], [])

    claim_table.set_vitals(leader_since=2.0)
    child.listen_if_leader()
    child.receive()
    notify()
    assert is_notified(child)


def test_one_of_several_children_does_not_listen(session, claim_table):
    child = DirectListener(worker_config(processes=2), session, claim_table)

    child.listen_if_leader()

    assert (claim_table.vitals().listening_since, child.descriptors, channels(session)) == (0, [], [])


def test_notifications_for_other_queues_are_ignored(session, claim_table):
    child = listening(session, claim_table, queues=Queues(named=("email",)))

    notify("reports")
    assert not is_notified(child)
    notify("email")
    assert is_notified(child)


def test_notification_delivered_with_a_query_result_is_received(session, claim_table):
    child = listening(session, claim_table)

    notify()
    wait_until(lambda: session.connection.execute("SELECT 1") and child.is_notified, "the notification")


def test_lost_connection_counts_as_a_notification_and_the_next_one_listens(session, claim_table):
    child = listening(session, claim_table)

    run_sql("SELECT pg_terminate_backend(%s, 10000)", [session.connection.info.backend_pid])
    wait_until(lambda: is_notified(child), "the connection to close")
    assert child.descriptors == []

    child.listen_if_leader()
    child.receive()
    notify()
    assert is_notified(child)


def test_child_does_not_listen_behind_a_pooler(session, claim_table):
    """The pooler would hand the listening session to other clients."""
    child = listening(session, claim_table)
    session.close()
    session.connection.is_direct = False

    child.listen_if_leader()

    assert (claim_table.vitals().listening_since, child.descriptors, channels(session)) == (0, [], [])


def test_notified_child_runs_the_job_without_a_supervisor(claim_table):
    """The poll interval is ten minutes."""
    reader, writer = os.pipe()
    with os.fdopen(reader) as commands, os.fdopen(writer, "w"):  # the supervisor is alive but silent
        child = Child(worker_config(), "test", "test child", claim_table, commands)
        loop = InThread(child.run)
        try:
            wait_until(
                lambda: claim_table.vitals().listening_since and claim_table.vitals().idle_since, "the child to be idle"
            )

            leave_mark.enqueue("notified")
            notify()

            wait_for_mark("notified")
        finally:
            child.stop(PATIENCE_SECONDS)
            loop.result()
