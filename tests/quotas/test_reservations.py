"""The statements that reserve a quota's turns. Periods are long, so the time that a test takes doesn't matter."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from math import inf
from threading import Barrier

import pytest
from django.db import connection
from hypothesis import given, settings
from hypothesis import strategies as st

from django_pgqueue.db import quotas
from django_pgqueue.db.base import fetch
from django_pgqueue.db.quotas import Limit
from django_pgqueue.execution.connections.committing import commit_alone
from django_pgqueue.models import QuotaState
from tests.support.database.rows import locked, unchanged, while_committing

pytestmark = pytest.mark.django_db

HOUR = 3_600
HOURLY = Limit("api", 24, 24 * HOUR, 1)

run = partial(fetch, connection)


def reserve(limit=HOURLY, cost=1, max_wait=inf, horizon=inf):
    return quotas.reserve(run, limit, cost, max_wait * HOUR, horizon * HOUR)


def hours(seconds):
    return round(seconds / HOUR, 1)


def waits(*costs, limit=HOURLY):
    return [hours(reserve(limit, cost).wait) for cost in costs]


def let_pass(count):
    run(quotas.SHIFT_SQL, {"name": None, "step": f"{count} hours"})


class TestReserving:
    def test_each_call_waits_for_the_cost_of_those_before_it(self):
        assert waits(1, 3, 1.5, 24, 1) == [0, 1, 4, 5.5, 29.5]

    def test_idle_time_is_saved_up_only_for_a_burst(self):
        bursting = HOURLY._replace(name="bursting", burst=3)
        reserve(), reserve(bursting)

        let_pass(100)

        assert waits(1, 1) == [0, 1]
        assert waits(1, 1, 1, 1, 1, limit=bursting) == [0, 0, 0, 1, 2]

    def test_a_call_without_cost_delays_nobody(self):
        assert waits(0, 1, 1, 0, 1) == [0, 0, 1, 1, 2]

    def test_rates_in_the_millions_are_exact(self):
        limit = Limit("tokens", 7_000_000_000, HOUR, 1)

        assert waits(3_500_000_000, 7_000_000_000, 1, limit=limit) == [0, 0.5, 1.5]

    def test_too_long_a_wait_reserves_nothing(self):
        reserve(cost=2)

        refused = [reserve(max_wait=1) for _ in range(3)]

        assert [(turn.is_reserved, hours(turn.wait)) for turn in refused] == [(False, 2)] * 3
        assert waits(1) == [2]

    def test_refused_calls_line_up_as_far_as_the_horizon(self):
        reserve(cost=2)

        assert [hours(reserve(max_wait=1, horizon=2.5).backlog) for _ in range(5)] == [2, 3, 4, 5, 5]

    def test_a_higher_rate_applies_to_the_next_call_but_after_those_that_wait(self):
        waits(1, 10)

        assert waits(1, 1, limit=HOURLY._replace(units=240)) == [2, 2.1]

    def test_a_lower_rate_delays_the_next_call_by_at_most_one_period(self):
        reserve(Limit("api", 10**15, 24 * HOUR, 1), cost=10**15)

        assert waits(1, 1, limit=Limit("api", 1, 5 * HOUR, 1)) == [5, 10]

    @settings(max_examples=15, deadline=None)
    @given(st.integers(1, 24), st.lists(st.tuples(st.integers(0, 24), st.integers(0, 30)), min_size=2, max_size=12))
    def test_calls_start_in_order_and_a_period_holds_less_than_the_rate_plus_the_burst_or_last_cost(self, burst, calls):
        QuotaState.objects.all().delete()
        now, starts = 0, []

        for cost, idle in calls:
            starts.append((round(now + reserve(HOURLY._replace(burst=burst), cost).wait / HOUR), cost))
            let_pass(idle)
            now += idle

        assert [at for at, _ in starts] == sorted(at for at, _ in starts)
        for index, (end, last) in enumerate(starts):
            assert sum(cost for at, cost in starts[: index + 1] if at > end - 24) < 24 + max(burst, last)

    @pytest.mark.django_db(transaction=True)
    def test_concurrent_first_calls_get_different_turns(self):
        barrier = Barrier(4)

        def reserve_five(_):
            try:
                connection.ensure_connection()
                barrier.wait()
                return [quotas.reserve(partial(commit_alone, "default"), HOURLY, 1, inf, 0) for _ in range(5)]
            finally:
                connection.close()

        with ThreadPoolExecutor(4) as pool:
            starts = sorted(turn.starts_at for turns in pool.map(reserve_five, range(4)) for turn in turns)

        assert [hours(later - earlier) for earlier, later in pairwise(starts)] == [1] * 19

    @pytest.mark.django_db(transaction=True)
    def test_a_reservation_follows_one_that_commits_while_it_waits(self):
        reserve()

        assert hours(while_committing(reserve, reserve).wait) == 2

    def test_a_refused_call_does_not_delay_one_that_fits_in_the_burst(self):
        bursting = HOURLY._replace(burst=3)
        reserve(bursting, cost=2)

        assert not reserve(bursting, cost=3, max_wait=1).is_reserved

        assert waits(1, limit=bursting) == [0]

    def test_a_call_that_got_its_turn_adds_nothing_to_the_backlog(self):
        reserve(HOURLY._replace(burst=3))

        assert hours(reserve(HOURLY._replace(burst=3)).backlog) == 0

    def test_a_much_lower_rate_does_not_overflow_the_backlog(self):
        fast = Limit("api", 10**15, HOUR, 1)
        for _ in range(2):
            reserve(fast, cost=10**15, max_wait=0)

        assert waits(1) == [24]


class TestPausing:
    def test_the_pause_of_an_idle_quota_counts_from_now(self):
        bursting = HOURLY._replace(burst=3)
        reserve(bursting)
        let_pass(100)

        quotas.pause(run, bursting, 5 * HOUR)

        assert quotas.prune(connection, 0, 10).deleted == 0
        assert waits(1, limit=bursting) == [5]

    def test_a_burst_after_a_pause_does_not_overtake_waiting_callers(self):
        waits(1, 1, 1)

        quotas.pause(run, HOURLY, 5 * HOUR)

        assert waits(1, limit=HOURLY._replace(burst=24)) == [7]

    def test_only_the_named_quota_is_affected(self):
        quotas.pause(run, HOURLY._replace(name="a"), 9 * HOUR)

        with unchanged(QuotaState.objects.get().pk, model=QuotaState):
            assert waits(1) == [0]
            quotas.pause(run, HOURLY, HOUR)
            assert hours(quotas.postponed(run, "api")) == 1
            run(quotas.SHIFT_SQL, {"name": "api", "step": "2 hours"})
            assert not quotas.resume(run, "api")

        assert [name for name, _ in quotas.longest_pauses(connection, 10)] == ["a"]

    def test_waiting_callers_keep_their_order_and_spacing(self):
        _, *turns = (reserve() for _ in range(4))

        quotas.pause(run, HOURLY, 10 * HOUR)

        assert [hours(quotas.postponed(run, "api", turn)) for turn in turns] == [11, 12, 13]
        assert waits(1) == [14]

    def test_a_pause_is_extended_but_never_shortened(self):
        _, turn = reserve(), reserve()

        for length in (5, 7, 7, 2):
            quotas.pause(run, HOURLY, length * HOUR)

        assert hours(quotas.postponed(run, "api")) == 7
        assert hours(quotas.postponed(run, "api", turn)) == 8

    def test_a_call_during_a_pause_is_not_postponed_by_it_twice(self):
        quotas.pause(run, HOURLY, 5 * HOUR)

        turn = reserve()

        assert hours(turn.wait) == hours(quotas.postponed(run, "api", turn)) == 5

    def test_resuming_restores_the_schedule_and_forgets_the_backlog(self):
        _, turn = reserve(), reserve()
        quotas.pause(run, HOURLY, 10 * HOUR)
        reserve(max_wait=1, cost=20)

        assert [quotas.resume(run, name) for name in ("api", "api", "unknown")] == [True, False, False]

        assert quotas.postponed(run, "api", turn) == 0
        assert hours(reserve(max_wait=1).backlog) == 2


def test_only_quotas_that_have_been_idle_for_long_are_pruned():
    for name, cost in [("idle", 1), ("recent", 2.5), ("booked", 10), ("idle too", 1)]:
        reserve(HOURLY._replace(name=name), cost)
    quotas.pause(run, HOURLY._replace(name="paused"), 10 * HOUR)
    let_pass(3)

    first = quotas.prune(connection, 0, 3)
    second = quotas.prune(connection, first.last_id, 3)

    assert [(each.deleted, each.finished) for each in (first, second)] == [(1, False), (1, True)]
    assert {str(each) for each in QuotaState.objects.all()} == {"recent", "booked", "paused"}


@pytest.mark.django_db(transaction=True)
def test_a_quota_that_is_being_reserved_is_not_pruned():
    reserve()
    let_pass(3)

    with locked(QuotaState.objects.get().pk, model=QuotaState):
        assert quotas.prune(connection, 0, 10).deleted == 0
