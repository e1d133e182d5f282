"""What admission reads about a group. Every test runs beside another group, whose rows must not count."""

from math import inf

import pytest
from django.db import connection

from django_pgqueue.core.keys import Group
from django_pgqueue.core.limits import GroupState
from django_pgqueue.db.limits import state
from django_pgqueue.models import LaneCall, LaneFloor, LaneOffer
from tests.support.database.rows import HOUR, ago, from_now
from tests.support.features.limits import ORDER, RATE, TWO, add_start
from tests.support.jobs import enqueue_in, member

pytestmark = pytest.mark.django_db

OTHER = Group("limit:other", limit=50)


@pytest.fixture(autouse=True)
def _other_group(db):
    for lane_state in (None, "first", "scheduled"):
        member(OTHER, lane_state=lane_state)
    member(OTHER, "running")
    add_start(OTHER)
    LaneFloor.objects.create(lane=OTHER.name, rank=100, job_id=0)
    LaneOffer.objects.create(lane=OTHER.name, queue_name="default", priority=0)


def read(group, **options):
    [snapshot] = state.read(connection, [group.name], **options)
    return snapshot


def waiting_ids(group, **options):
    return sorted(job.id for job in read(group, **options).state.candidates if not job.is_admitted)


def test_a_group_without_a_due_blocked_job_has_no_state():
    member(TWO, "pending")
    member(TWO, "held", lane_state="first")
    member(TWO, lane_state="scheduled", available_at=from_now(HOUR))

    assert state.read(connection, [TWO.name]) == []


def test_a_single_waiting_job():
    job_id = member(TWO)

    snapshot = read(TWO)

    assert [job.id for job in snapshot.state.candidates] == [job_id]
    assert snapshot == (GroupState(TWO.name, snapshot.state.candidates, offers=[], truncated=[]), False, None, None)


@pytest.mark.parametrize(
    ("group", "status", "columns", "can_be_displaced"),
    [
        (TWO, "pending", {"started_at": ago(HOUR)}, True),
        (TWO, "pending", {"admission": "forced"}, False),
        (TWO, "running", {}, False),
        (ORDER, "pending", {}, True),
        (ORDER, "pending", {"started_at": ago(HOUR)}, False),
    ],
)
def test_an_admitted_job_is_a_candidate_or_takes_capacity(group, status, columns, can_be_displaced):
    member(group, status, **columns)
    member(group)

    found = read(group).state

    assert (len(found.candidates), found.taken) == ((2, 0) if can_be_displaced else (1, 1))
    assert found.unstarted == (found.taken if status == "pending" else 0)
    assert found.min_limit == (inf if can_be_displaced else group.limit or 1)


@pytest.mark.parametrize(
    ("group", "running", "pending", "count"),
    [
        (ORDER, 0, 0, 1),
        (TWO, 0, 0, 3),
        (TWO, 1, 0, 2),
        (TWO, 3, 0, 1),
        (TWO, 0, 2, 3),
        (TWO, 0, state.MAX_SWAPPED_JOBS + 1, state.MAX_SWAPPED_JOBS + 1),
        (RATE, 0, 0, 4),
    ],
)
def test_one_more_job_is_read_than_could_fit_or_displace_another(group, running, pending, count):
    for status in ["running"] * running + ["pending"] * pending:
        member(group, status)
    ids = enqueue_in([group] * 15)

    assert waiting_ids(group) == ids[:count]
    assert len(read(group).state.candidates) == count + min(pending, state.MAX_SWAPPED_JOBS)
    assert read(group).state.truncated == ["default"]


def test_a_large_limit_is_read_in_parts():
    group = TWO._replace(limit=1_000)
    enqueue_in([group] * (state.MAX_ADMITTED_JOBS + 1))

    assert len(waiting_ids(group)) == state.MAX_ADMITTED_JOBS


def test_the_first_waiting_job_of_each_queue_decides_how_many_are_read():
    member(TWO._replace(limit=9), "held")
    member(TWO._replace(limit=9), lane_state="scheduled", available_at=from_now(HOUR))
    narrow = enqueue_in([TWO._replace(limit=1)] * 4)
    wide = enqueue_in([TWO] * 4, queue_name="email")

    assert waiting_ids(TWO) == narrow[:2] + wide[:3]


def test_nothing_before_the_cursor_is_read():
    member(TWO, "running")
    member(TWO._replace(limit=9))
    ids = enqueue_in([TWO] * 4)
    LaneFloor.objects.create(lane=TWO.name, rank=0, job_id=ids[0])

    assert waiting_ids(TWO) == ids[:3]


@pytest.mark.parametrize("group", [ORDER, TWO])
@pytest.mark.parametrize("is_locked", [False, True], ids=["debounced", "locked"])
def test_a_job_that_cannot_start_yet_keeps_its_place_only_in_an_order(group, is_locked):
    first = member(group) if is_locked else member(group, if_exists="debounce", available_at=from_now(HOUR))
    second = member(group)

    assert waiting_ids(group, locked=[first] if is_locked else []) == [first if group is ORDER else second]


def test_a_job_that_had_stopped_its_group_is_read_when_it_is_blocked_and_due():
    first = member(ORDER, lane_state="first")
    member(ORDER, lane_state="first", available_at=from_now(HOUR))
    member(ORDER, "held", lane_state="first")
    member(ORDER, lane_state="scheduled")

    assert waiting_ids(ORDER) == [first]


def test_only_starts_and_reservations_that_have_not_expired_count():
    member(RATE._replace(seconds=HOUR))
    add_start(RATE)
    add_start(RATE, 2 * HOUR)
    for due_at in (ago(1), from_now(2 * HOUR)):
        LaneCall.objects.create(lane=RATE.name, due_at=due_at, claim_version=1, started_at=ago(60))

    found = read(RATE).state

    assert (found.starts, found.taken, found.recent_starts) == (1, 1, {})


def test_a_shortened_period_counts_only_its_own_starts():
    member(RATE._replace(seconds=600))
    add_start(RATE, 700)
    add_start(RATE, due_at=ago(1))
    add_start(RATE, is_start=False, claim_version=1)
    add_start(RATE, started_at=None)  # as earlier releases record it
    recent = LaneCall.objects.get(pk=add_start(RATE, 100))

    snapshot = read(RATE)

    assert snapshot.state.recent_starts == {600: 2}
    assert snapshot.recheck_at == pytest.approx(recent.started_at.timestamp() + 600, abs=0.001)


def test_every_queue_of_the_group_is_read():
    ids = [member(TWO, queue_name=name) for name in "abc"]

    assert waiting_ids(TWO) == ids
