"""Celery tasks start without a poll if any worker has a free slot, as in ``tests/worker/test_free_slots.py``."""

import pytest

from django_pgqueue.models import Job
from tests.support.helpers import wait_until
from tests.support.workers.processes import barrier, wait_for_mark

from .project import tasks

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.slow
def test_the_last_free_slot_gets_the_jobs(start_celery_worker):
    for _ in range(2):
        start_celery_worker("--concurrency", "2", POLL_SECONDS="600").wait_ready()
    for _ in range(60):
        tasks.add.delay(1, 2)
    wait_until(lambda: not Job.objects.filter(finished_at=None).exists(), "the short jobs")

    with barrier(81):
        for count in range(1, 4):
            tasks.wait_at_barrier.delay(81)
            wait_for_mark("early", count)

        for count in range(1, 4):
            tasks.note.delay("short")
            wait_for_mark("short", count)
