"""Tasks for tests.chaos.limits_trial. Most take a few milliseconds and fail at random."""

import random
import time

from django_pgqueue import task

from .models import Mark

PAUSE = (0.001, 0.01)


def _work():
    time.sleep(random.uniform(*PAUSE))
    if random.random() < 0.1:
        raise ValueError("random failure")


@task(order_key="{key}", max_attempts=20, backoff=0.05)
def in_order(key):
    _work()


@task(max_running=1, limit_key="{key}", max_attempts=20, backoff=0.05)
def one_at_once(key):
    _work()


@task(max_running=2, limit_key="{key}", max_attempts=20, backoff=0.05)
def two_at_once(key):
    _work()


@task(max_running=3, limit_key="{key}", max_attempts=20, backoff=0.05)
def three_at_once(key):
    _work()


@task(rate_limit="10/s", limit_key="{key}", max_attempts=20, backoff=0.05)
def ten_a_second(key):
    _work()


@task(max_attempts=20, backoff=0.05)
def without_key():
    _work()


@task(max_running=10)
def ten_at_once():
    """Return immediately."""


@task(job_key="{key}", if_exists="replace", max_attempts=20, backoff=0.05)
def replaced(key, version):
    _work()


@task(max_attempts=1, order_key="{key}", on_failure="wait")
def stops_its_order(key, fails):
    if fails and not Mark.objects.filter(note="fixed").exists():
        raise ValueError("a dead letter")
