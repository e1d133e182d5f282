"""Exactly which checks each change to a job requests, and when the trigger blocks or postpones the job."""

from datetime import UTC, datetime, timedelta

import pytest

from django_pgqueue.core.keys import Keys
from django_pgqueue.models import Job, LaneCall
from tests.support.database.rows import HOUR, ago, from_now, unchanged, update
from tests.support.features.limits import ONE, ORDER, RATE, TWO, add_start
from tests.support.helpers import row, run_sql
from tests.support.jobs import insert, member

pytestmark = pytest.mark.django_db

WAITS = ORDER._replace(waits=True)
LATER = {"available_at": from_now(24 * HOUR)}
FORCED = {"admission": "forced"}
FIRST = {"lane_state": "first"}
SCHEDULED = {"lane_state": "scheduled"}
DEBOUNCED = {"if_exists": "debounce"}
RELEASED = {"attempts": 0, "claim_version": 2}


def change(job_id, status, **columns):
    if status == "deleted":
        Job.objects.filter(pk=job_id).delete()
        return
    values = {
        "lease_until": from_now(HOUR) if status == "running" else None,
        "finished_at": ago(0) if status in ("done", "failed", "cancelled") else None,
    }
    update(job_id, status=status, claimed_by="worker", claimed_at=ago(60), **values | columns)


def requested():
    """Return the kinds of the rows in the table of checks, in alphabetical order. `LaneCall` describes them."""
    kinds = run_sql("""
        SELECT CASE WHEN is_start THEN 'start' WHEN due_at = 'infinity' THEN 'stop'
                    WHEN claim_version IS NOT NULL THEN 'reserved' WHEN job_id = 0 THEN 'room'
                    WHEN due_at > clock_timestamp() THEN 'later' ELSE 'joined' END
          FROM django_pgqueue_lanecall ORDER BY 1
    """)
    return " ".join(kind for (kind,) in kinds)


@pytest.mark.parametrize(
    ("group", "status", "columns", "checks"),
    [
        (TWO, "blocked", {}, "joined"),
        (TWO, "blocked", SCHEDULED, "joined"),
        (TWO, "blocked", SCHEDULED | LATER, "later"),
        (ORDER, "blocked", DEBOUNCED | LATER, "joined later"),
        (ORDER, "pending", LATER, "joined"),
        (RATE, "running", {}, "joined"),
        (WAITS, "failed", {}, "stop"),
        (WAITS, "held", FIRST, "stop"),
        (WAITS, "held", {}, ""),
    ],
)
def test_a_job_is_inserted_or_restored(group, status, columns, checks):
    insert(status, **Keys(group=group).columns | columns)

    assert requested() == checks


@pytest.mark.parametrize(
    ("group", "status", "changes", "checks"),
    [
        (TWO, "running", {"lease_until": from_now(2 * HOUR)}, ""),
        (TWO, "running", {"lane_limit": 3}, "joined room"),
        (TWO, "pending", {"priority": -1}, ""),
        (TWO, "pending", {"lane": None}, "room"),
        (TWO, "blocked", {"max_attempts": 9}, ""),
        (TWO, "blocked", {"priority": 1}, "joined"),
        (TWO, "blocked", {"queue_name": "email"}, "joined"),
        (TWO, "blocked", {"lane": "limit:other"}, "joined room"),
        (TWO, "blocked", SCHEDULED | LATER, "joined later"),
        (RATE, "blocked", {"lane_rate": 9}, "joined"),
        (RATE, "blocked", {"lane_seconds": 9}, "joined"),
        (ORDER, "blocked", {"lane_place": 9}, "joined"),
        (WAITS, "failed", {"lane_rate": 9}, ""),
        (None, "blocked", {"lane": "order:new"}, "joined"),
    ],
)
def test_a_job_changes_and_keeps_its_status(group, status, changes, checks):
    update(member(group, status), **changes)

    assert requested() == checks


@pytest.mark.parametrize(
    ("group", "before", "columns", "after", "checks"),
    [
        (TWO, "blocked", {}, "pending", ""),
        (ORDER, "blocked", LATER, "pending", "joined"),
        (ORDER, "blocked", LATER | FORCED, "pending", "joined"),
        (ORDER, "pending", FORCED, "blocked", "joined"),
        (TWO, "blocked", {}, "held", "room"),
        (TWO, "held", {}, "blocked", "joined"),
        (TWO, "pending", {}, "running", ""),
        (RATE, "pending", {}, "running", "start"),
        (TWO, "pending", {}, "cancelled", "room"),
        (TWO, "pending", {}, "deleted", "room"),
        (TWO, "running", {}, "cancelled", "reserved"),
        (TWO, "running", {}, "deleted", "reserved"),
        (ORDER, "running", {}, "failed", "room"),
        (ORDER, "failed", {}, "deleted", ""),
        (WAITS, "running", {}, "done", "room"),
        (WAITS, "running", {}, "failed", "room stop"),
        (WAITS, "running", {}, "held", "room stop"),
        (WAITS, "pending", FIRST, "held", "room"),
        (WAITS, "done", {}, "deleted", ""),
    ],
)
def test_a_job_changes_its_status(group, before, columns, after, checks):
    change(member(group, before, **columns), after)

    assert requested() == checks


@pytest.mark.parametrize(
    ("group", "before", "columns", "changes", "expected", "checks"),
    [
        (TWO, "running", {}, RELEASED, "blocked", "joined room"),
        (TWO, "running", DEBOUNCED, LATER, "blocked scheduled", "joined later room"),
        (TWO, "running", FORCED, RELEASED, "pending forced", "room"),
        (TWO, "running", FORCED, {"attempts": 0}, "blocked", "joined room"),  # snoozed
        (TWO, "running", FORCED, {"claim_version": 2}, "blocked", "joined room"),  # recovered
        (TWO, "failed", FORCED | {"attempts": 5}, RELEASED, "blocked", "joined"),  # requeued
        (TWO, "pending", FORCED, {"lane_limit": 3}, "pending forced", "joined"),
        (ORDER, "pending", FORCED, {"lane_rate": 3}, "pending forced", ""),
        (ORDER, "running", FORCED, {}, "pending", "room"),
        (ORDER, "running", {"admission": "express"}, {}, "pending express", "room"),
        (ORDER, "running", {"admission": "none"}, {}, "blocked", "joined room"),
        (ORDER, "held", {}, LATER, "blocked scheduled", "joined later"),
        (ORDER, "held", DEBOUNCED, LATER, "blocked", "joined later"),
        (WAITS, "held", {}, {}, "blocked", "joined room"),
    ],
)
def test_a_job_that_becomes_pending_may_need_admission_again(group, before, columns, changes, expected, checks):
    job_id = member(group, before, **columns)

    with unchanged(member(ONE, "pending", **FORCED)):
        change(job_id, "pending", **changes)

    assert " ".join(filter(None, row(job_id, "status", "lane_state", "admission"))) == expected
    assert requested() == checks


@pytest.mark.parametrize(("status", "lane_state"), [("failed", None), ("held", "first")])
def test_a_job_that_had_stopped_its_group_removes_only_its_own_stop(status, lane_state):
    job_id, other = member(WAITS, "running"), member(WAITS, "running")
    with unchanged(member(ORDER, "held")):
        change(other, "failed")
        change(job_id, status)
    assert row(job_id, "lane_state") == (lane_state,)
    LaneCall.objects.filter(claim_version=None).delete()
    LaneCall.objects.create(lane=WAITS.name, job_id=job_id, claim_version=0, due_at=from_now(HOUR))
    LaneCall.objects.create(lane=WAITS.name, job_id=job_id, due_at=datetime(9999, 1, 1, tzinfo=UTC))

    change(job_id, "pending")

    assert row(job_id, "status", "lane_state") == ("blocked", "first")
    assert requested() == "joined later reserved room stop"


@pytest.mark.parametrize(
    ("rate", "seconds", "minutes"), [(2, HOUR, 40), (2, 2 * HOUR, 40), (2, HOUR / 2, 10), (2, 60, 0), (None, None, 0)]
)
def test_an_ordered_retry_waits_until_its_rate_allows_a_start(rate, seconds, minutes):
    job_id, now = member(ORDER._replace(rate=rate, seconds=seconds), "running"), ago(0)
    for minutes_ago in (10, 20, 25):
        add_start(ORDER, minutes_ago * 60)
    add_start(RATE)
    add_start(ORDER, is_start=False)

    with unchanged(member(ORDER)):
        change(job_id, "pending", available_at=now)

    assert round((row(job_id, "available_at")[0] - now) / timedelta(minutes=1)) == minutes


@pytest.mark.parametrize(
    ("first", "second", "count"),
    [
        ("'a', 'yesterday'", "'a', now()", 1),
        ("'a', 'infinity'", "'a', 'infinity'", 1),
        ("'a', now(), 0, 1", "'a', now(), 0, 2", 1),
        ("'a', now(), 0, 2", "'a', now(), 0, 1", 2),
        ("'a', now(), 0, 1", "'a', now()", 2),
        ("'a', now()", "'b', now()", 2),
        ("'a', now()", "'a', 'infinity'", 2),
        ("'a', 'infinity'", "'a', now()", 2),
    ],
)
def test_a_check_is_left_out_only_if_the_previous_one_of_the_transaction_covers_it(first, second, count):
    for arguments in ("'unrelated', now()", first, second):
        run_sql(f"SELECT pgqueue_request_check({arguments})")

    assert LaneCall.objects.count() == 1 + count
