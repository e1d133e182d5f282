"""A worker that is shutting down is alive, but serves no queue."""

import pytest
from django.utils import timezone

from django_pgqueue.models import Job
from django_pgqueue.problems import find_problems
from tests.support.admin.pages import OVERVIEW, text_of
from tests.support.features.monitoring import make_worker, run_checks
from tests.support.jobs import enqueue

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]


def stopping_worker(**columns):
    enqueue()
    return make_worker(is_claiming=False, turned_at=timezone.now(), **columns)


def slots():
    return {queue.queue_name: queue.slots for queue in Job.objects.stats().queues}["default"]


def test_its_queue_is_unserved_until_another_worker_starts(admin):
    stopping_worker()

    overview = text_of(admin.get(OVERVIEW))
    assert "No worker serves queue" in overview and "Resume a drained worker" not in overview
    assert (slots(), run_checks()["workers"].ok) == (0, False)

    make_worker("successor")

    assert (slots(), run_checks()["workers"].message) == (4, "2 live workers (1 stopping), and every queue is served.")
    assert "No problems found. 1 worker is running." in [problem.text for problem in find_problems()]


def test_the_probe_of_its_host_passes():
    worker = stopping_worker()

    assert run_checks(queue_names=["default"], hostname=worker.hostname)["workers"].ok


def test_a_run_in_cron_mode_leaves_its_queue_to_the_next_run(admin):
    stopping_worker(run_interval=60)

    [queue] = [row for row in admin.get(OVERVIEW).context["overview"].queues() if row.stats.queue_name == "default"]

    assert queue.is_between_runs and run_checks()["workers"].ok


def test_its_page_and_the_command_show_the_state(admin, pgqueue):
    worker = stopping_worker()

    page = text_of(admin.get(f"{OVERVIEW}worker/{worker.pk}/change/"))

    assert "The worker is shutting down." in page and "Stop claiming" not in page
    assert " stopping " in pgqueue("workers")
