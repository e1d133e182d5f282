"""Celery and native jobs behind PgBouncer in transaction mode."""

from collections import Counter

import celery
import pytest
from django.db import transaction

from django_pgqueue.models import Job
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import wait_until
from tests.support.servers.pooler import pooler_of_test_server
from tests.support.workers.processes import RECOVERING

from .helpers import marks
from .project import tasks

pytestmark = [pytest.mark.pgbouncer, pytest.mark.django_db(transaction=True)]


def test_killing_the_pooler_loses_no_native_job_and_repeats_no_celery_task(start_celery_worker):
    kills, pairs = 3, 100
    with pooler_of_test_server("transaction", is_secure=True) as pooler:
        start_celery_worker("--concurrency=4", DATABASE_URL=pooler.url, REUSE_CONNECTIONS="always", **RECOVERING)
        for first in range(0, kills * pairs, pairs):
            with transaction.atomic():
                for number in range(first, first + pairs):
                    leave_mark.enqueue(f"native {number}")
                    tasks.note.delay(f"celery {number}")
            wait_until(Mark.objects.filter(note=f"native {first + 10}").exists, "the worker to be busy", 0.005)
            pooler.kill()
            pooler.start()
        wait_until(lambda: not Job.objects.filter(finished_at=None).exists(), "all jobs")

    runs = Counter(marks())
    for job in Job.objects.all():
        if job.task_path.startswith("celery:"):
            assert (job.status, runs[job.args[0]]) in {("done", 1), ("failed", 1), ("failed", 0)}
        else:
            assert job.status == "done" and runs[job.args[0]] >= 1


def test_a_chain_does_not_wait_for_polls(start_celery_worker):
    celery.chain(tasks.note.si(note) for note in "abcd")()

    with pooler_of_test_server("transaction") as pooler:
        start_celery_worker(
            "--concurrency=4", DATABASE_URL=pooler.url, POLL_SECONDS="3600", TEST_SESSION_SQL="SELECT pg_sleep(0.2)"
        )
        wait_until(lambda: len(marks(made_by="")) == 4, "the chain")

    assert marks(made_by="") == [*"abcd"]
