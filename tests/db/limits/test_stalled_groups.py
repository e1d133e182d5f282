"""The search for stalled groups finds every overdue job, without reading those that are scheduled for later."""

import pytest
from django.db import connection

from django_pgqueue.db.base import PLANNER_SETTINGS_SQL
from django_pgqueue.db.limits import blocked_jobs
from django_pgqueue.overrides import override_limit
from tests.support.database.plans import EXPLAIN, Plan
from tests.support.database.rows import HOUR, ago, from_now
from tests.support.features.limits import RATE, add_start
from tests.support.helpers import run_sql
from tests.support.jobs import enqueue_in, insert, member

pytestmark = pytest.mark.django_db


def waiting_ids():
    return [group.waiting_id for group in blocked_jobs.stalled_groups(connection, 60)[0]]


def rows_passed_over():
    run_sql(PLANNER_SETTINGS_SQL)
    [(explained,)] = run_sql(EXPLAIN + blocked_jobs.STALLED_SQL, {"longer_than": 60, "groups": 5, "limit": 5})
    return sum(node.get("Rows Removed by Filter", 0) for node in Plan(explained).nodes)


@pytest.mark.parametrize("lane_state", [None, "first", "scheduled"])
@pytest.mark.parametrize("seconds", [1, HOUR])
def test_a_group_is_stalled_only_with_an_overdue_job(lane_state, seconds):
    enqueue_in([RATE], run_after=from_now(HOUR))
    job_id = member(RATE, lane_state=lane_state, available_at=ago(seconds))

    assert waiting_ids() == ([job_id] if seconds == HOUR else [])


@pytest.mark.parametrize("is_overdue", [False, True])
def test_a_group_that_waits_for_a_retry_is_stalled_only_if_that_is_overdue(is_overdue):
    times = {"created_at": ago(3 * HOUR), "claimed_at": ago(2 * HOUR)}
    member(RATE, "pending", attempts=1, available_at=ago(HOUR) if is_overdue else from_now(HOUR), **times)
    job_id = member(RATE, available_at=ago(3 * HOUR))

    assert waiting_ids() == ([job_id] if is_overdue else [])


def test_only_a_check_that_stops_an_order_names_the_holder():
    member(RATE, available_at=ago(HOUR))
    add_start(RATE, is_start=False, job_id=insert("cancelled"), claim_version=1)
    override_limit(RATE.name, max_running=1)

    [group], _ = blocked_jobs.stalled_groups(connection, 60)

    assert group.holder_id is None


@pytest.mark.parametrize("state", ["idle", "has a due job", "is at its rate", "is paused"])
def test_the_scheduled_jobs_of_a_group_that_is_not_stalled_are_not_read(state):
    enqueue_in([RATE] * 200, run_after=from_now(HOUR))
    if state != "idle":
        member(RATE, available_at=ago(1 if state == "has a due job" else HOUR))
    if state == "is at its rate":
        add_start(RATE)
    if state == "is paused":
        override_limit(RATE.name, max_running=0)

    assert rows_passed_over() < 10
    assert waiting_ids() == []


@pytest.mark.parametrize("state", ["is at its rate", "is paused"])
def test_the_recent_backlog_of_a_group_that_may_not_start_jobs_is_not_read(state):
    enqueue_in([RATE] * 200)
    if state == "is at its rate":
        add_start(RATE)
    else:
        override_limit(RATE.name, max_running=0)

    assert rows_passed_over() < 10
    assert waiting_ids() == []
