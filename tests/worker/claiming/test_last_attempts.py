"""A child holds at most one job on its last attempt per slot, because a lost worker would fail them all."""

import random
from types import SimpleNamespace

import pytest

from django_pgqueue.models import Job
from django_pgqueue.worker.claiming.prefetch import MAX_BUFFERED, Prefetch
from tests.support.jobs import enqueue_jobs

SLOTS = 4
LAST, ORDINARY = (SimpleNamespace(attempts=3, max_attempts=limit) for limit in (3, 4))


def drain(jobs, slots=SLOTS, pace=MAX_BUFFERED):
    """Claim *jobs*, of which up to *pace* finish between two claims. Return each claim's size and its surplus."""
    prefetch, held, claims = Prefetch(slots), [], []
    prefetch.finished(MAX_BUFFERED, 0.0)
    while jobs:
        wanted = prefetch.wanted(len(held))
        assert wanted >= slots - len(held)
        if claimed := jobs[:wanted]:
            count = prefetch.keep(claimed, len(held))
            assert (held + claimed[:count]).count(LAST) <= slots
            held, jobs = held + claimed[:count], jobs[count:]
            claims.append((len(claimed), len(claimed) - count))
        del held[:pace]
    return claims


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("slots", [1, 4, 50])
@pytest.mark.parametrize("share", [0.01, 0.2, 0.9])
@pytest.mark.parametrize("pace", [3, MAX_BUFFERED])
def test_any_mixture_stays_within_the_limit_and_few_claims_are_wasted(slots, share, pace):
    jobs = random.Random(1).choices([LAST, ORDINARY], [share, 1 - share], k=3_000)

    _first, *claims = drain(jobs, slots, pace)

    assert sum(surplus for _, surplus in claims) < len(jobs) / 2


@pytest.mark.usefixtures("clock")
def test_a_mailing_has_one_surplus_and_the_jobs_after_it_soon_come_in_full_batches():
    claims = drain([ORDINARY] * 100 + [LAST] * 5_000 + [ORDINARY] * 4 * MAX_BUFFERED)

    assert [surplus > 0 for _, surplus in claims].count(True) == 1
    assert {size for size, _ in claims[1:1_250]} == {SLOTS}
    assert SLOTS + MAX_BUFFERED in [size for size, _ in claims[1_250:1_265]]


@pytest.mark.django_db(transaction=True)
def test_a_surplus_is_released_by_the_next_transaction_and_keeps_its_place_and_its_attempt(make_driver):
    ordinary, mailing = enqueue_jobs(10), enqueue_jobs(100, max_attempts=1)
    driver = make_driver()
    driver.expect_short_jobs()
    driver.run_until(lambda: driver.claims_in_flight)

    driver.run_once()

    running = Job.objects.filter(status="running").order_by("pk").values_list("pk", flat=True)
    assert list(running) == ordinary + mailing[:SLOTS]
    assert set(Job.objects.filter(status="pending").values_list("attempts", "claim_version")) == {(0, 2)}
    assert driver.published == driver.claims_in_flight
    driver.finish_all()
    driver.run_until(lambda: driver.ids_in_flight == set(mailing[SLOTS : 2 * SLOTS]))


@pytest.mark.django_db(transaction=True)
def test_a_mailing_is_claimed_only_for_free_slots(make_driver):
    mailing = enqueue_jobs(100, max_attempts=1)
    driver = make_driver()
    driver.run_until(lambda: driver.claims_in_flight)
    driver.expect_short_jobs()

    driver.finish(1)
    driver.run_until(lambda: mailing[SLOTS] in driver.ids_in_flight)

    assert driver.ids_in_flight == set(mailing[1 : SLOTS + 1])
    assert Job.objects.filter(claim_version__gt=0).count() == SLOTS + 1
