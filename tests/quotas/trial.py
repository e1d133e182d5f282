"""
Real workers call a local API that enforces its limits. This measures, so it takes minutes and runs only by name:

    .venv/bin/python -m pytest -m '' -s tests/quotas/trial.py [--through-pgbouncer]
"""

import random
import time
from collections import Counter

import pytest
from django.db.models import Sum

from django_pgqueue.models import Job
from tests.support.app import quota_tasks
from tests.support.helpers import wait_until
from tests.support.servers.metered_api import metered_api

pytestmark = pytest.mark.django_db(transaction=True)

REQUESTS, TOKENS, SECONDS = 40, 2_000, 2  # the server's limits
TASKS = [quota_tasks.call, quota_tasks.acall, quota_tasks.call_atomically]


@pytest.fixture
def api():
    with metered_api(REQUESTS, TOKENS, SECONDS) as server:
        yield server


def quotas(share):
    limits = {"requests": REQUESTS, "tokens": TOKENS}
    return [{"name": name, "rate": f"{round(limit * share)}/{SECONDS}s"} for name, limit in limits.items()]


def enqueue_for_six_customers(api, count, share):
    costs = random.Random(0)
    for number in range(count):
        TASKS[number % 3].enqueue(api.url, number * 6 // count, costs.randint(30, 100), *quotas(share))


def wait_for_all_jobs():
    """Wait for as long as jobs keep finishing. Return the average number of starts per job."""
    unfinished = Job.objects.exclude(status__in=["done", "failed"])
    while count := unfinished.count():
        wait_until(lambda count=count: unfinished.count() < count, "a job to finish")
        time.sleep(0.2)
    assert set(Job.objects.values_list("status", flat=True)) == {"done"}
    return Job.objects.aggregate(starts=Sum("attempts") + Sum("snoozes"))["starts"] / Job.objects.count()


def per_second(calls):
    return sum(call.cost for call in calls[:-1]) / (calls[-1].at - calls[0].at)


def test_six_customers_share_the_quota_while_a_worker_is_killed(api, start_worker):
    enqueue_for_six_customers(api, 600, share=0.95)
    workers = [start_worker("--concurrency", "12", LEASE_SECONDS="10") for _ in range(2)]
    wait_until(lambda: len(api.accepted) >= 100)
    enqueued_at, before = time.monotonic(), len(api.accepted)
    quota_tasks.call.enqueue(api.url, 7, 50, *quotas(0.95))
    late = wait_until(lambda: next((call for call in api.accepted if call.customer == 7), None))
    workers[0].kill_all()

    wait_for_all_jobs()

    ahead = api.accepted.index(late) - before
    used = per_second(api.accepted) / (0.95 * TOKENS / SECONDS)
    recovered = Job.objects.filter(attempts__gt=1).count()
    print(
        f"\n601 jobs done, {recovered} of them recovered; {len(api.refused)} refusals; {used:.2f} of the quota used; "
        f"the seventh customer waited {late.at - enqueued_at:.1f} s, for {ahead} of {600 - before} calls"
    )
    assert recovered > 0
    assert len(api.refused) < 0.01 * len(api.accepted)
    assert used >= 0.9
    assert ahead <= 2 * 6 * 3


def test_pauses_get_every_job_done_if_the_quota_is_twice_too_high(api, start_worker):
    enqueue_for_six_customers(api, 300, share=2)
    for _ in range(2):
        start_worker("--concurrency", "12")

    starts = wait_for_all_jobs()

    used = per_second(api.accepted) / (TOKENS / SECONDS)
    print(f"\n300 jobs done; {len(api.refused)} refusals; {starts:.2f} starts per job; {used:.2f} of the limit used")
    assert len(api.accepted) == 300
    assert api.refused


@pytest.mark.parametrize("backlog", [20, 100])
def test_a_backlog_of_many_times_max_wait_costs_few_starts(api, start_worker, backlog):
    max_wait = 20 / backlog
    quota = {"name": "requests", "rate": "19/s", "max_wait": max_wait}
    quota_tasks.acall_unlimited.enqueue_many([[api.url, quota]] * 19 * 20)
    for _ in range(2):
        start_worker("--concurrency", "50")

    starts = wait_for_all_jobs()

    used = per_second(api.accepted) / 19
    print(f"\n{backlog} x max_wait: {starts:.2f} starts per job; {len(api.refused)} refusals; {used:.2f} of the quota")
    assert starts <= 3
    assert used >= 0.9


@pytest.mark.parametrize("deploys", [0, 2])
def test_jobs_with_many_calls_lose_none_and_repeat_only_if_interrupted(api, start_worker, deploys):
    quota = {"name": "requests", "rate": "15/s", "max_wait": 1}
    for number in range(12):
        customers = list(range(number * 20, (number + 1) * 20))
        if number % 3 == 2:
            quota_tasks.call_in_loop.enqueue(api.url, quota, customers)
        else:
            quota_tasks.call_concurrently.enqueue(api.url, quota, customers, return_exceptions=number % 3 == 1)
    for count in range(1, deploys + 1):
        worker = start_worker("--grace", "1")
        wait_until(lambda count=count: len(api.accepted) >= 65 * count)
        assert worker.stop() == 0
    start_worker()

    wait_for_all_jobs()

    calls = Counter(call.customer for call in api.accepted)
    interrupted = Job.objects.filter(failed_attempts__outcome="released").distinct()
    snoozes = Job.objects.aggregate(total=Sum("snoozes"))["total"]
    print(
        f"\n{deploys} deploys: {len(calls)} of 240 calls made; {calls.total() - len(calls)} repeats in "
        f"{len(interrupted)} interrupted jobs; {snoozes} snoozes; {len(api.refused)} refusals"
    )
    assert len(calls) == 240
    assert {each for each, count in calls.items() if count > 1} <= {each for job in interrupted for each in job.args[2]}
    assert snoozes and bool(interrupted) == bool(deploys)
