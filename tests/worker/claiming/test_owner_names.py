"""A child changes its name only if a claim may have committed unnoticed, and watches the old one for a lease."""

from math import inf

import pytest
from django.db import connection

from django_pgqueue.db.controls import paused_queues
from django_pgqueue.worker.claiming.claimer import Claimer
from django_pgqueue.worker.claiming.owner_names import OwnerNames
from tests.support.helpers import row, run_sql, worker_config, worker_session
from tests.support.jobs import enqueue_jobs

LEASE_SECONDS = 60.0


@pytest.fixture
def names(clock):
    return OwnerNames("child", LEASE_SECONDS)


def make_probe_due(claimer):
    paused_queues.report_outage(connection, "default", "default", "The provider is down.")
    run_sql("UPDATE django_pgqueue_pause SET probe_at = now()")
    claimer.set_pauses(paused_queues.pauses(connection, "default"))


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("prepare", [Claimer.wake, Claimer.refused, make_probe_due])
def test_any_kind_of_unconfirmed_claim_leaves_an_old_name(names, prepare):
    enqueue_jobs(2)
    claimer = Claimer(worker_config())
    with worker_session() as session:
        claimer.claim(session.connection, names, 1)
        names.confirmed()
        prepare(claimer)

        with session.transaction() as claiming:
            [job] = claimer.claim(claiming, names, 1)
        names.connection_lost()

    assert names.old() == [*row(job.id, "claimed_by")]


def test_a_confirmed_claim_leaves_nothing_to_release(names):
    names.claiming()
    names.confirmed()

    names.connection_lost()

    assert (names.current, names.release_at) == ("child/1", inf)


def test_an_old_name_is_forgotten_after_a_lease(names, clock):
    names.claiming()
    names.connection_lost()

    clock.now += LEASE_SECONDS + 1
    names.released()

    assert (names.has_old, names.release_at) == (False, inf)
