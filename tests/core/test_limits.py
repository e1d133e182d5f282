"""Which jobs of a concurrency group are admitted or displaced, given its state."""

from itertools import product

import pytest

from django_pgqueue.core.limits import OFFER_SECONDS, Candidate, GroupState, Offer, decide


def job(job_id, limit=1, **changes):
    return Candidate(job_id, "", "a", 0, job_id, limit, None, None, is_first=False, is_admitted=False)._replace(
        **changes
    )


def decision(*candidates, **state):
    return decide(GroupState("group", candidates, **state))


def admitted(*candidates, **state):
    return [each.id for each in decision(*candidates, **state).admit]


def test_the_limit_counts_the_jobs_that_take_capacity():
    for limit, taken in product([None, 1, 2, 5], range(7)):
        assert len(admitted(*(job(n, limit) for n in range(9)), taken=taken)) == max((limit or 1) - taken, 0)


def test_the_rate_counts_starts_and_admitted_jobs_that_have_not_started():
    jobs = [job(n, 100, rate=7, seconds=60) for n in range(9)]

    assert len(admitted(*jobs)) == 7
    for starts, unstarted in product(range(6), repeat=2):
        assert len(admitted(*jobs, starts=starts, unstarted=unstarted)) == max(7 - starts - unstarted, 0)
    assert admitted(*(each._replace(rate=2) for each in jobs), starts=1) == [0]
    assert len(admitted(*jobs, starts=7, recent_starts={60: 2, 30: 1})) == 5


def test_a_rate_needs_both_a_number_and_a_period():
    assert admitted(job(1, 9, rate=1), job(2, 9, seconds=60), starts=5) == [1, 2]


def test_the_lowest_limit_among_the_admitted_jobs_applies():
    assert admitted(job(1, 2), job(2, 9), job(3, 9)) == [1, 2]
    assert admitted(job(1, 9), job(2, 9), taken=1, min_limit=2) == [1]
    assert admitted(job(1, None, is_first=True, priority=1), job(2, 9)) == [1]


def test_the_first_job_decides_whether_a_group_with_mixed_limits_makes_offers():
    ordered = job(1, None, is_first=True, is_admitted=True, priority=1)

    assert decision(ordered, job(2, is_admitted=True), job(3, queue_name="b")).offer == {}


def test_no_job_overtakes_one_that_does_not_fit():
    assert admitted(job(1, 1), job(2, 9), taken=1) == []


@pytest.mark.parametrize("limit", [None, 1])
def test_jobs_go_by_priority_and_then_by_place(limit):
    assert admitted(job(1, limit, priority=1), job(2, limit, priority=2, place=9), job(3, limit, priority=2)) == [3]


def test_a_job_that_had_stopped_its_order_comes_first():
    assert admitted(job(1, None, priority=9), job(2, None, is_first=True)) == [2]


@pytest.mark.parametrize(("limit", "priority", "displaces"), [(1, 0, False), (1, 1, True), (None, 0, True)])
def test_an_earlier_job_displaces_an_admitted_one_in_an_order_or_if_it_is_more_urgent(limit, priority, displaces):
    earlier, later = job(1, limit, priority=priority), job(2, limit, is_admitted=True)

    result = decision(earlier, later)

    assert (result.admit, result.revoke) == (([earlier], [later]) if displaces else ([], []))


def test_a_forced_start_displaces_nothing():
    assert decision(job(1, is_admitted=True), job(2), taken=1).revoke == []


@pytest.mark.parametrize(
    ("offer", "winner"),
    [
        (Offer("b", 0, OFFER_SECONDS), 2),
        (Offer("b", 1, 2 * OFFER_SECONDS), 2),
        (Offer("b", 0, OFFER_SECONDS / 2), 1),
        (Offer("b", -1, OFFER_SECONDS), 1),
        (Offer("c", 0, OFFER_SECONDS), 1),
    ],
)
@pytest.mark.parametrize("other_queue", ["a", "z"])
def test_a_queue_that_ignores_its_offer_loses_precedence(offer, winner, other_queue):
    assert admitted(job(1, queue_name="b"), job(2, queue_name=other_queue), offers=[offer]) == [winner]


def test_competing_queues_get_one_offer_each_for_their_highest_priority():
    jobs = [job(1, priority=5), job(2), job(3, queue_name="b")]

    assert decision(*jobs).offer == {"a": 5, "b": 0}
    assert decision(*jobs, offers=[Offer("A".lower(), 5, 0)]).offer == {"b": 0}  # an equal name, but another object


def test_no_offer_is_made_unless_a_queue_could_take_the_place_of_another():
    assert decision(job(1), job(2)).offer == {}
    for limit, taken in [(2, 0), (1, 1), (None, 0)]:
        assert decision(job(1, limit), job(2, limit, queue_name="b"), taken=taken).offer == {}


@pytest.mark.parametrize(
    ("queues", "limit", "is_partial"),
    [
        ("a", 2, True),
        ("b", 2, False),
        ("ab", 2, True),
        ("aba", 2, False),
        ("bbab", 4, True),
        ("bbba", 4, False),
        ("bba", 3, False),
    ],
)
def test_a_decision_is_partial_if_an_unread_job_could_be_admitted(queues, limit, is_partial):
    jobs = [job(n, limit, queue_name=name) for n, name in enumerate(queues)]

    assert decision(*jobs, truncated=["a"]).is_partial == is_partial
