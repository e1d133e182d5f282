"""Exactly which jobs the statements of expiry find and cancel."""

import pytest
from django.db import connection

from django_pgqueue.db import expiry
from django_pgqueue.models import Effect
from tests.support.database.rows import HOUR, ago, from_now, locked, unchanged, update, while_committing
from tests.support.helpers import row
from tests.support.jobs import insert

pytestmark = pytest.mark.django_db
two_connections = pytest.mark.django_db(transaction=True)


def expired(status="pending", **columns):
    return insert(status, expires_at=ago(60), **columns)


def with_effect(status):
    job_id = expired()
    Effect.objects.create(key=f"charge {job_id}", status=status, held_jobs=[job_id])
    return job_id


def not_to_expire():
    return [insert(), insert(expires_at=from_now(HOUR)), expired("done"), expired("running"), with_effect("unknown")]


def test_only_waiting_jobs_whose_time_has_passed_are_due():
    not_to_expire()
    excluded, *due = expired(), expired(), expired("held"), with_effect("happened")

    assert [job.id for job in expiry.lock_due(connection, 10, [excluded])] == due
    assert expiry.overdue(connection, HOUR) is None


@pytest.mark.parametrize("expire", [expiry.expire, expiry.expire_holders])
def test_the_conditions_are_checked_again_when_jobs_are_cancelled(expire):
    others, unlisted = not_to_expire(), expired()
    due = [expired(), with_effect("happened"), expired("running", claimed_at=ago(0))]

    with unchanged(*others, unlisted):
        expire(connection, [*others, *due])

    assert [row(job_id, "status", "attempts") for job_id in due] == [("cancelled", 0)] * 3
    assert [row(job_id, "claim_version") for job_id in due] == [(0,), (0,), (2,)]


@two_connections
def test_a_locked_job_is_not_due():
    busy, free = expired(), expired()

    with locked(busy):
        assert expiry.expire_due(connection, 10) == {free}


@two_connections
def test_a_job_whose_time_is_being_extended_is_not_cancelled():
    job_id = expired()

    while_committing(lambda: update(job_id, expires_at=from_now(HOUR)), lambda: expiry.expire(connection, [job_id]))

    assert row(job_id, "status") == ("pending",)


def test_only_the_open_effects_of_the_given_jobs_are_found():
    unknown, happened, _ = with_effect("unknown"), with_effect("happened"), with_effect("unknown")

    assert expiry.open_effects(connection, [unknown, happened]) == {unknown: f"charge {unknown}"}


def test_only_a_live_job_with_a_time_is_expiring():
    insert()
    expired("done")
    assert not expiry.any_expiring(connection)

    expired()

    assert expiry.any_expiring(connection)
