"""Which read-only errors cost a job an attempt. tests/faults/test_failover.py uses real servers."""

import asyncio
from contextlib import closing
from functools import partial

import pytest
from asgiref.sync import sync_to_async
from django.db import connections, transaction

from django_pgqueue import Quota, once
from django_pgqueue.core.outcomes import Released, Retried
from django_pgqueue.execution.connections import committing, read_only
from django_pgqueue.sources import borrowing_connections
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import run_sql, sql
from tests.support.workers.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.mark.parametrize(
    "write", [lambda: once("charge", int), lambda: Quota("mail", "1/s").acquire()], ids=["once", "quota"]
)
def test_attempt_is_refunded_if_only_its_second_connection_reaches_the_old_primary(make_slots, monkeypatch, write):
    connect = committing._second_connection

    def connect_to_old_primary(connection):
        sql(second := connect(connection), "SET default_transaction_read_only = on")
        return second

    monkeypatch.setattr(committing, "_second_connection", connect_to_old_primary)

    attempted = ended(submit(make_slots(1), transaction.atomic()(write)))

    assert type(attempted.outcome) is Released
    assert "read-only" in attempted.outcome.reason


def test_write_in_a_transaction_that_the_task_made_read_only_counts(make_slots):
    @transaction.atomic
    def write():
        run_sql("SET TRANSACTION READ ONLY")
        Mark.objects.create(note="refused")

    assert type(ended(submit(make_slots(1), write)).outcome) is Retried


def borrowing(call):
    return borrowing_connections()(call), tasks.act


def closing_itself(call):
    def run():
        with closing(connections["default"]), closing(connections["other"]):
            call()

    return run, tasks.act


# What a task does with the connection of a call: each returns an action and the task that runs it.
USES = {
    "keeps": lambda call: (call, tasks.act),
    "borrows": borrowing,
    "closes": closing_itself,
    "release_connections": lambda call: (sync_to_async(call), tasks.act_releasing),
    "share_threads": lambda call: (sync_to_async(call), tasks.act_sharing),
    "to_thread": lambda call: (partial(asyncio.to_thread, call), tasks.act_async),
    "not thread_sensitive": lambda call: (sync_to_async(call, thread_sensitive=False), tasks.act_async),
}
every_use = pytest.mark.parametrize("use", USES.values(), ids=USES)
direct = pytest.mark.direct("makes sessions read-only, which a pooler would pass on to other clients")


@pytest.fixture
def make_read_only(monkeypatch):
    """Make an alias read-only for new sessions. The test's own can still write."""

    def change(alias):
        connections[alias].ensure_connection()
        options = {**connections.settings[alias]["OPTIONS"], "options": "-c default_transaction_read_only=on"}
        monkeypatch.setitem(connections.settings[alias], "OPTIONS", options)

    return change


def write_to(alias="default"):
    Mark.objects.using(alias).create(note="refused")


def outcome_of(slots, action, task=tasks.act):
    attempted = ended(submit(slots, action, task))
    assert "read-only transaction" in str(attempted.error)
    return type(attempted.outcome)


@pytest.mark.system
@pytest.mark.versions
@direct
@every_use
@pytest.mark.parametrize(
    "write",
    [write_to, transaction.atomic(write_to), lambda: Quota("mail", "1/s").acquire(), lambda: once("charge", int)],
    ids=["autocommit", "atomic", "quota", "once"],
)
def test_a_read_only_primary_costs_no_attempt(make_slots, make_read_only, use, write):
    make_read_only("default")

    assert outcome_of(make_slots(1), *use(write)) is Released


@direct
@every_use
@pytest.mark.parametrize(("jobs_database", "expected"), [("default", Retried), ("other", Released)])
def test_another_read_only_database_counts_as_a_replica_unless_it_holds_the_jobs(
    make_slots, make_read_only, use, jobs_database, expected
):
    make_read_only("other")
    slots = make_slots(1)
    read_only.watch(jobs_database)

    assert outcome_of(slots, *use(partial(write_to, "other"))) is expected


@direct
@every_use
def test_write_in_a_session_that_the_task_made_read_only_counts(make_slots, use):
    def write():
        run_sql("SET default_transaction_read_only = on")
        write_to()

    assert outcome_of(make_slots(1), *use(write)) is Retried


@direct
def test_a_switchover_that_has_ended_does_not_refund_a_later_write_to_a_replica(
    make_slots, make_read_only, monkeypatch
):
    slots, writable = make_slots(1), connections.settings["default"]["OPTIONS"]
    make_read_only("default")
    assert outcome_of(slots, *borrowing(write_to)) is Released

    monkeypatch.setitem(connections.settings["default"], "OPTIONS", writable)
    make_read_only("other")

    assert outcome_of(slots, *borrowing(partial(write_to, "other"))) is Retried
