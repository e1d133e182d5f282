"""How many jobs a child claims at a time."""

import random

import pytest

from django_pgqueue.worker.claiming.prefetch import (
    BUFFERED_SECONDS,
    LARGE_CLAIM,
    MAX_BUFFERED,
    MAX_BUFFERED_CHARS,
    Prefetch,
)
from django_pgqueue.worker.config import max_claims

pytestmark = pytest.mark.usefixtures("clock")


def after(slots, seconds, jobs=MAX_BUFFERED):
    """Return a `Prefetch` that has seen *jobs* jobs of *seconds* each."""
    prefetch = Prefetch(slots)
    prefetch.finished(jobs, jobs * seconds)
    return prefetch


@pytest.mark.parametrize("slots", [1, 4, 32, 1_000])
def test_a_child_never_exceeds_its_capacity_or_wants_a_negative_number(slots):
    rng = random.Random(slots)
    prefetch = Prefetch(slots)
    held = 0
    for _ in range(5_000):
        wanted = prefetch.wanted(held)
        assert wanted >= 0
        held += wanted
        assert held <= max_claims(slots)
        if wanted:
            prefetch.claimed(wanted, wanted * rng.choice([2, 200, 2_000_000]))
        while held and rng.random() < 0.8:
            ended = rng.randint(1, held)
            held -= ended
            prefetch.finished(ended, ended * rng.choice([0.0, 1e-9, 0.001, 0.1, 3600.0]))
        if rng.random() < 0.05:
            prefetch.stalled()


def test_nothing_is_wanted_when_slots_and_buffer_are_full():
    assert [after(4, 0.0).wanted(held) for held in (4 + MAX_BUFFERED, 5 + MAX_BUFFERED, 10_000)] == [0, 0, 0]


def test_before_anything_is_known_a_child_claims_as_many_jobs_as_it_has_slots():
    assert [Prefetch(4).wanted(held) for held in range(6)] == [4, 3, 2, 1, 0, 0]


def test_long_jobs_are_never_prefetched():
    assert [after(4, 60.0).wanted(held) for held in (0, 3, 4)] == [4, 1, 0]


def test_short_jobs_come_in_batches_of_what_the_slots_finish_in_a_tenth_of_a_second():
    prefetch = after(4, 0.001)

    assert prefetch.wanted(0) == pytest.approx(4 * BUFFERED_SECONDS / 0.001, rel=0.05)
    assert after(4, 0.0).wanted(0) == 4 + MAX_BUFFERED


@pytest.mark.parametrize("claim_seconds", [0.01, 0.1, 0.25, 2.0])
def test_the_buffer_grows_quickly_however_slow_the_database_is(clock, claim_seconds):
    prefetch = Prefetch(4)

    for _ in range(20):
        wanted = prefetch.wanted(0)
        clock.now += claim_seconds
        prefetch.claimed(wanted, 0, claim_seconds)
        prefetch.finished(wanted, 0.0)

    assert wanted == 4 + MAX_BUFFERED


def test_equal_jobs_count_the_same_in_a_batch_and_one_by_one():
    prefetch = Prefetch(4)
    for _ in range(7):
        prefetch.finished(1, 0.02)

    assert after(4, 0.02, jobs=7).wanted(0) == prefetch.wanted(0)


def test_one_delayed_job_among_thousands_does_not_shrink_the_buffer():
    """It waited for the GIL, and may have finished last."""
    prefetch = after(4, 0.00001)

    prefetch.finished(2_000, 1_999 * 0.00001 + 0.05)

    assert prefetch.wanted(0) == 4 + MAX_BUFFERED


def test_long_jobs_shrink_the_buffer_after_short_ones():
    """The remaining short jobs finish first; then every slot has a long one."""
    prefetch = after(4, 0.00001)

    prefetch.finished(2_000, 1_999 * 0.00001 + 0.5)
    assert prefetch.wanted(0) < MAX_BUFFERED / 2
    prefetch.finished(4, 4 * 0.5)

    assert prefetch.wanted(0) < 20


def test_nothing_is_claimed_while_half_of_the_buffer_is_left_unless_it_is_large():
    prefetch = after(4, 0.001)
    most = prefetch.wanted(0)
    half = (most - 4) // 2

    assert prefetch.wanted(4 + half) == 0
    assert prefetch.wanted(4 + half - 1) == most - (4 + half - 1)
    assert after(4, 0.0).wanted(4 + MAX_BUFFERED - LARGE_CLAIM) == 0
    assert after(4, 0.0).wanted(4 + MAX_BUFFERED - LARGE_CLAIM - 1) == LARGE_CLAIM + 1


def test_the_buffer_is_no_larger_than_the_number_of_jobs_that_have_just_finished(clock):
    prefetch = after(4, 0.0)

    clock.now += 0.25
    assert prefetch.wanted(0) == 4 + 1
    prefetch.finished(10, 0.0)
    assert prefetch.wanted(0) == 4 + 10
    prefetch.stalled()
    prefetch.finished(200, 0.0)
    assert prefetch.wanted(0) == 4 + 200


@pytest.mark.parametrize(
    ("is_admitting", "claims"), [(False, [True, False, False]), (True, [True, False, True])], ids=["plain", "admitting"]
)
def test_without_a_backlog_a_full_child_only_refills_its_buffer_with_admitted_jobs(is_admitting, claims):
    prefetch = after(4, 0.0)

    assert [prefetch.wanted(held, has_backlog=False, is_admitting=is_admitting) > 0 for held in (3, 4, 5)] == claims


def test_the_release_depends_on_the_oldest_job_that_still_waits(clock):
    prefetch, began = Prefetch(4), clock.now
    prefetch.claimed(10, 0)
    assert prefetch.release_at(10) - began == pytest.approx(0.2)

    clock.now += 0.3
    prefetch.claimed(10, 0)
    prefetch.finished(5, 0.0)

    assert [prefetch.release_at(held) - began for held in (15, 14, 4)] == pytest.approx([0.4, 0.5, float("inf")])


def test_a_stall_disables_the_buffer():
    prefetch = after(4, 0.0)

    prefetch.stalled()

    assert [prefetch.wanted(held) for held in (0, 4, 100)] == [4, 0, 0]


def test_large_arguments_limit_the_buffer_however_short_the_jobs_are():
    prefetch = after(4, 0.0)

    prefetch.claimed(4, 4 * 1_000_000)

    assert prefetch.wanted(0) == 4 + MAX_BUFFERED_CHARS // 1_000_000


def test_large_arguments_never_leave_a_slot_idle():
    prefetch = after(4, 0.0)

    prefetch.claimed(1, 100 * MAX_BUFFERED_CHARS)

    assert prefetch.wanted(0) == 4


def test_small_arguments_bring_the_buffer_back():
    prefetch = after(4, 0.0)
    prefetch.claimed(4, 4 * 1_000_000)

    for _ in range(500):
        prefetch.claimed(1, 10)

    assert prefetch.wanted(0) == 4 + MAX_BUFFERED
