"""How a child that is alone hears of jobs without its supervisor."""

import os
import select

import pytest

from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.worker.child.direct_listener import DirectListener
from django_pgqueue.worker.child.loop import ControlLoop
from django_pgqueue.worker.config import max_claims
from django_pgqueue.worker.ipc.claim_table import ClaimTable
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import PATIENCE_SECONDS, InThread, here, wait_until, worker_config, worker_session
from tests.support.workers import wait_for_mark

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def claim_table():
    """Of a child whose worker leads."""
    claim_table = ClaimTable.create(max_claims(4))
    claim_table.set_vitals(leader_since=1.0)
    yield claim_table
    claim_table.close()


@pytest.fixture
def session():
    with worker_session() as session:
        yield session


def notify(queue_name="default"):
    here(f"NOTIFY {CHANNEL}, '{queue_name}'")


def is_notified(child):
    """Whether notifications arrive within a moment that is long for one."""
    select.select(child.descriptors, [], [], 1)
    return child.receive()


def listening(session, claim_table, **changes):
    """Begin to listen. What was notified until then is for the child to look for."""
    child = DirectListener(worker_config(**changes), session, claim_table)
    child.listen_if_leader()
    assert child.receive()
    return child


def channels(session):
    return [name for (name,) in session.connection.execute("SELECT pg_listening_channels()")]


def test_a_child_that_is_alone_listens_while_its_worker_leads(session, claim_table):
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


def test_of_several_children_none_does(session, claim_table):
    child = DirectListener(worker_config(processes=2), session, claim_table)

    child.listen_if_leader()

    assert (claim_table.vitals().listening_since, child.descriptors, channels(session)) == (0, [], [])


def test_jobs_of_other_queues_are_not_heard(session, claim_table):
    child = listening(session, claim_table, queues=Queues(named=("email",)))

    notify("reports")
    assert not is_notified(child)
    notify("email")
    assert is_notified(child)


def test_what_comes_with_the_answer_to_a_statement_is_heard(session, claim_table):
    child = listening(session, claim_table)

    notify()
    wait_until(lambda: session.connection.execute("SELECT 1") and child.is_notified, "the notification")


def test_a_connection_that_is_lost_counts_as_a_notification_and_the_next_one_listens(session, claim_table):
    child = listening(session, claim_table)

    here("SELECT pg_terminate_backend(%s, 10000)", [session.connection.info.backend_pid])
    wait_until(lambda: is_notified(child), "its end, after the server's last words")
    assert child.descriptors == []

    child.listen_if_leader()
    child.receive()
    notify()
    assert is_notified(child)


def test_behind_a_pooler_it_leaves_that_to_the_supervisor(session, claim_table):
    """Others would have the session next, and hear of jobs for ever."""
    child = listening(session, claim_table)
    session.close()
    session.connection.is_direct = False

    child.listen_if_leader()

    assert (claim_table.vitals().listening_since, child.descriptors, channels(session)) == (0, [], [])


def test_a_child_runs_what_it_has_heard_of_though_nobody_wakes_it(claim_table):
    """It polls every ten minutes here."""
    reader, writer = os.pipe()
    with os.fdopen(reader) as commands, os.fdopen(writer, "w"):  # no word comes from the supervisor, and it lives
        child = ControlLoop(worker_config(), "test", "test child", claim_table, commands)
        loop = InThread(child.run)
        try:
            wait_until(
                lambda: claim_table.vitals().listening_since and claim_table.vitals().idle_since, "the child to rest"
            )

            leave_mark.enqueue("heard")
            notify()

            wait_for_mark("heard")
        finally:
            child.stop(PATIENCE_SECONDS)
            loop.result()
