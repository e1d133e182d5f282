"""Jobs that keep dying with the same process take turns, so that only the one that kills it fails."""

from dataclasses import dataclass
from math import inf
from random import Random

import pytest

from django_pgqueue.core import backoff
from django_pgqueue.core.backoff import MAX_DELAY_SECONDS, delay_after_loss
from django_pgqueue.core.turns import LostAttempt, take_turns

HOUR = 3600.0
CONSTANTS = [None, 0.0, 1.0, 30.0, 900.0]


@dataclass
class SimulatedJob:
    id: int
    seconds: float  # until it succeeds, or kills its process
    max_attempts: int
    attempts: int = 0
    losses: int = 0
    starts_at: float = 0.0


def dead_letters(random, culprit, others, constant, notice_seconds):
    """Run the jobs in one process, whose death is noticed after *notice_seconds*. Return the ids of those that fail."""
    live, failed = [culprit, *others], []
    while culprit in live:
        died_at = culprit.starts_at + culprit.seconds
        recovered_at = died_at + notice_seconds
        live = [job for job in live if job is culprit or job.starts_at + job.seconds > died_at]
        running = [job for job in live if job.starts_at <= died_at]
        lost = []
        for job in running:
            job.attempts += 1
            left = job.max_attempts - job.attempts
            lost.append(LostAttempt(job.id, job.attempts, left, recovered_at - job.starts_at, job.losses > 0))
        turns = take_turns(constant, lost)
        for job in running:
            delay = turns.get(job.id, delay_after_loss(constant, job.attempts))
            job.starts_at = recovered_at + delay + random.uniform(0, 1)
            job.losses += 1
        failed += [job.id for job in running if job.attempts == job.max_attempts]
        live = [job for job in live if job.id not in failed]
    return failed


def simulate(seed, monkeypatch, *, others, culprit_seconds, attempts):
    """Return the ids of the innocent jobs that fail. *attempts* returns a job's allowed, used and lost attempts."""
    random = Random(seed)
    monkeypatch.setattr(backoff, "random", random)
    culprit_id, *ids = random.sample(range(1, 100), others + 1)
    culprit = SimulatedJob(culprit_id, random.uniform(0.1, culprit_seconds), *attempts(random))
    jobs = [SimulatedJob(each, random.choice([20, 600, 2 * HOUR, inf]), *attempts(random)) for each in ids]
    return set(dead_letters(random, culprit, jobs, random.choice(CONSTANTS), random.choice([0, 85]))) - {culprit_id}


@pytest.mark.parametrize("max_attempts", [4, 5, 12])
@pytest.mark.parametrize(("others", "culprit_seconds"), [(1, 900), (2, 900), (3, 5), (3, 900), (15, 200)])
def test_only_the_job_that_kills_its_process_fails(monkeypatch, others, culprit_seconds, max_attempts):
    for seed in range(100):
        failed = simulate(
            seed, monkeypatch, others=others, culprit_seconds=culprit_seconds, attempts=lambda _: (max_attempts, 0)
        )
        assert not failed, f"seed {seed}"


@pytest.mark.parametrize("others", [1, 2, 3])
def test_jobs_that_had_failed_before_survive_too(monkeypatch, others):
    for seed in range(300):
        failed = simulate(
            seed, monkeypatch, others=others, culprit_seconds=60, attempts=lambda random: (5, random.choice([0, 1]))
        )
        assert not failed, f"seed {seed}"


@pytest.mark.parametrize("used", [1, 2, 6])
def test_four_attempts_left_are_enough_whatever_became_of_earlier_ones(monkeypatch, used):
    def attempts(random):
        return used + 4, used, random.choice([0, used])

    for seed in range(300):
        assert not simulate(seed, monkeypatch, others=3, culprit_seconds=900, attempts=attempts), f"seed {seed}"


def test_the_example_in_the_docstring():
    def crash(number, *ids):
        return take_turns(60.0, [LostAttempt(each, number, 5 - number, 10.0, number > 1) for each in ids])

    assert [crash(1, 1, 2, 3), crash(2, 1, 2, 3), crash(3, 1, 2)] == [{}, {1: 60, 2: 80, 3: 100}, {2: 60, 1: 80}]


def test_a_repeater_outwaits_the_new_job_with_the_most_attempts():
    lost = [LostAttempt(1, 2, 3, 2.0, True), LostAttempt(2, 1, 4, 10.0, False), LostAttempt(3, 1, 5, 2.0, False)]

    assert take_turns(None, lost) == {1: 15 + 20 + 60 + 20 + 240 + 20}


def test_a_repeater_does_not_wait_for_a_new_job_with_equally_many_attempts_left():
    assert take_turns(None, [LostAttempt(1, 2, 3, 10.0, True), LostAttempt(2, 1, 3, 10.0, False)]) == {}


def test_a_turn_does_not_shorten_the_usual_delay():
    lost = [LostAttempt(1, 2, 3, 10.0, True), LostAttempt(2, 3, 3, 10.0, True)]

    assert take_turns(None, lost) == {1: 60, 2: 240}


def test_turns_add_at_most_an_hour_in_whatever_order_the_jobs_are_given():
    for seed in range(300):
        random = Random(seed)
        constant = random.choice([*CONSTANTS, MAX_DELAY_SECONDS])
        lost = [
            LostAttempt(
                job_id,
                number=random.choice([1, 2, 2, 3, 40]),
                attempts_left=random.choice([0, 1, 2, 2, 3, 2**31 - 50]),
                seconds=random.expovariate(1 / random.choice([1, 100, HOUR])),
                is_repeat=random.random() < 0.5,
            )
            for job_id in range(random.choice([2, 4, 4, 9, 200]))
        ]

        delays = take_turns(constant, lost)

        assert delays == take_turns(constant, random.sample(lost, len(lost))), f"seed {seed}"
        for job in (each for each in lost if each.job_id in delays):
            usual = {2: 60, 3: 240, 40: HOUR}[job.number] if constant is None else constant
            assert job.attempts_left and usual <= delays[job.job_id] <= min(usual + HOUR, MAX_DELAY_SECONDS), seed


@pytest.mark.parametrize(
    "lost",
    [
        [LostAttempt(job_id, 1, 4, 10.0, False) for job_id in range(4)],
        [LostAttempt(number, number, 5 - number, 10.0, False) for number in (1, 2, 3, 4)],
        [LostAttempt(0, 1, 4, 600.0, False), *(LostAttempt(job_id, 2, 3, 10.0, False) for job_id in (1, 2, 3))],
        [LostAttempt(1, 2, 3, 10.0, True)],
        [LostAttempt(1, 2, 3, 10.0, True), LostAttempt(2, 2, 0, 10.0, True), LostAttempt(3, 1, 0, 10.0, False)],
    ],
    ids=[
        "first attempts",
        "a first crash on different attempts",
        "on the same attempt",
        "alone",
        "beside dead letters",
    ],
)
def test_nobody_takes_turns_after_a_single_crash_or_alone(lost):
    assert take_turns(None, lost) == {}


def test_a_job_that_cannot_outwait_another_goes_first():
    lost = [LostAttempt(1, 7, 18, 10.0, True), LostAttempt(2, 2, 3, 10.0, True)]

    assert take_turns(None, lost) == {2: 60, 1: 2 * HOUR}
