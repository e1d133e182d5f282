"""The rules of `claiming.prefetch` hold under generated loads. ``LOADS=500`` tries more of them."""

import os
import random

import pytest

from django_pgqueue.core.keys import Group
from django_pgqueue.worker.claiming import prefetch
from tests.support.helpers import actor
from tests.worker.loads import STEP_SECONDS, Arrival, Simulation

pytestmark = pytest.mark.django_db(transaction=True)

FAST_LOADS = 6
SEEDS = [
    pytest.param(seed, marks=[] if seed < FAST_LOADS else pytest.mark.system)
    for seed in range(int(os.environ.get("LOADS", 32)))
]
QUICK = (0.0, 0.0, 0.005, 0.02)
SLOW = (0.05, 0.1, 0.1, 0.15, 0.5, 2.0)
ORDERS = [Group(f"order:{number}") for number in range(12)]
LIMITED = Group("task:limited", limit=12)


@pytest.fixture
def simulate(make_driver, monkeypatch):
    # The database's clock isn't simulated. By that clock, jobs would be too new to lose their place.
    monkeypatch.setattr(prefetch, "BACKDATE_SECONDS", 0.0)
    with actor() as listener:

        def simulate(arrivals, children=1, slots=4):
            return Simulation([make_driver(concurrency=slots) for _ in range(children)], arrivals, listener)

        yield simulate


@pytest.mark.parametrize("seed", SEEDS)
def test_the_rules_hold_under_a_generated_load(simulate, seed):
    rng = random.Random(seed)
    simulation = simulate(generate_load(rng), children=1 + seed % 3, slots=rng.choice([1, 2, 4, 4]))
    wasted_steps = 0

    for _ in simulation.steps(3.0):
        check_that_prefetched_jobs_start_soon(simulation)
        check_place_and_priority(simulation)
        check_that_buffers_follow_finished_jobs(simulation)
        is_wasted = any(child.has_free_slot for child in simulation.children) and simulation.has_runnable_job()
        wasted_steps = wasted_steps + 1 if is_wasted else 0
        # A child that keeps getting jobs scans for other priorities every 0.1 seconds.
        assert wasted_steps * STEP_SECONDS < 0.15, "a slot stays free although a job could run"

    assert any(child.finished_at for child in simulation.children)


@pytest.mark.parametrize("groups", [[None], [LIMITED], ORDERS], ids=["plain", "limited", "ordered"])
def test_slots_do_not_wait_for_transactions_during_a_backlog_of_short_jobs(simulate, groups):
    rng = random.Random(1)
    durations = [rng.uniform(0.015, 0.025) for _ in range(300 // len(groups))]
    earlier = Arrival(0.0, [0.0] * 100)  # After these, no claim of admitted jobs is full.
    simulation = simulate([earlier, *(Arrival(0.3, durations, group=group) for group in groups)])
    list(simulation.steps(0.6))
    simulation.idle_seconds = 0.0

    list(simulation.steps(0.5))

    assert simulation.idle_seconds == 0
    assert simulation.children[0].released_count == 0


def generate_load(rng):
    """Return quick jobs, which make the children prefetch, then two random phases, and a few urgent jobs."""
    arrivals = generate_phase(rng, 0.0, QUICK, QUICK)
    arrivals += generate_phase(rng, 0.6, QUICK + SLOW, SLOW)
    arrivals += generate_phase(rng, rng.uniform(0.7, 2.0), QUICK + SLOW, QUICK + SLOW)
    return arrivals + [Arrival(rng.uniform(0.6, 2.2), [0.0], priority=rng.choice([10, 20])) for _ in range(2)]


def generate_phase(rng, at, first_choices, later_choices):
    """Return a trickle, bursts or a backlog, in which the jobs' duration changes midway or repeatedly."""
    batches, size = rng.choice([(15, 1), (3, 20), (3, 20), (1, 150), (1, 150)])
    first, later = rng.choice(first_choices), rng.choice(later_choices)
    period = rng.choice([batches * size, 30])
    change = rng.randrange(period)
    durations = [(first if n % period < change else later) * rng.uniform(0.7, 1.3) for n in range(batches * size)]
    priority = rng.choice([0, 0, 0, 5])
    groups = rng.choice([[None], [None], [None], [None], [LIMITED], ORDERS[:6]])
    arrivals = []
    for batch in range(batches):
        together = durations[batch * size : (batch + 1) * size]
        for index, group in enumerate(rng.sample(groups, min(len(groups), size))):
            arrivals.append(Arrival(at + 0.5 * batch / batches, together[index :: len(groups)], priority, group))
    return arrivals


def check_that_prefetched_jobs_start_soon(simulation):
    for child in simulation.children:
        assert all(simulation.now - job.since < 0.5 for job in child.prefetched.values()), "a job is held too long"


def check_place_and_priority(simulation):
    """Only jobs that were claimed before the next scan may start ahead of their turn. Groups have their own order."""
    overdue = [job for job in simulation.unclaimed.values() if simulation.now - job.since > 0.6 and not job.group]
    for started in simulation.started:
        assert all(job.priority <= started.priority for job in overdue), "an urgent job is overtaken"
        if not started.group:
            equals = [job for job in overdue if job.priority == started.priority and not job.may_have_moved]
            assert all(job.id > started.id for job in equals), "a job has lost its place"


def check_that_buffers_follow_finished_jobs(simulation):
    for child in simulation.children:
        assert child.released_count <= len(child.finished_at), "more jobs are released than finished"
        if any(job.since == simulation.now for job in child.prefetched.values()):
            surplus = len(child.prefetched) + len(child.running) - child.driver.slots.count
            recent = sum(simulation.now - at < 0.25 for at in child.finished_at)
            assert surplus <= max(recent, 1), "the buffer exceeds the jobs that have just finished"
