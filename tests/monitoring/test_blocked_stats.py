"""Monitoring distinguishes blocked jobs from due ones, even before a worker has admitted them."""

import pytest
from django.core.management import call_command

from django_pgqueue.core.formatting import AtLeast
from django_pgqueue.models import Job
from django_pgqueue.monitoring.prometheus import StatsCollector
from django_pgqueue.problems import find_problems
from tests.support.admin.pages import OVERVIEW, rows_of, text_of
from tests.support.features.limits import ORDER, RATE, TWO, admit, distinct
from tests.support.features.monitoring import register_fake_worker
from tests.support.helpers import claim_one, expire_lease, run_sql
from tests.support.jobs import enqueue_in

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]


def due_and_blocked(queue_name="default"):
    return next((queue.due, queue.blocked) for queue in Job.objects.stats().queues if queue.queue_name == queue_name)


@pytest.mark.parametrize(
    ("lanes", "counts"),
    [(distinct(500), (500, 0)), ([ORDER] * 500, (1, 499)), ([TWO] * 500, (2, 498)), ([RATE] * 500, (3, 497))],
    ids=["distinct keys", "order", "limit", "rate"],
)
def test_counts_are_equal_before_and_after_admission(lanes, counts):
    enqueue_in(lanes)
    assert due_and_blocked() == counts

    admit()

    assert due_and_blocked() == counts


def test_expired_lease_makes_next_job_count_as_due():
    enqueue_in([ORDER] * 3)
    job = claim_one()
    assert due_and_blocked() == (0, 2)

    expire_lease(job.id)

    assert due_and_blocked() == (1, 1)


def test_shared_limit_counts_due_jobs_per_queue():
    for queue_name in ("email", "default"):
        enqueue_in([TWO] * 3, queue_name=queue_name)
    admit()

    assert due_and_blocked("email") == due_and_blocked() == (2, 1)


@pytest.mark.slow
def test_counts_are_capped():
    enqueue_in(distinct(15_000))
    assert due_and_blocked() == (10_000, 0)

    enqueue_in([ORDER] * 25_000)
    claim_one()

    assert all(isinstance(count, AtLeast) for count in due_and_blocked())


def test_view_metrics_command_problems_and_overview_agree(admin, capsys):
    enqueue_in([TWO] * 5, queue_name="email")
    register_fake_worker(named=["default"])

    call_command("pgqueue", "stats")

    assert run_sql("SELECT due, blocked, oldest_seconds > 0 FROM django_pgqueue_queues_now") == [(2, 3, True)]
    gauges = {
        s.name: s.value for m in StatsCollector().collect() for s in m.samples if s.labels.get("queue") == "email"
    }
    assert (gauges["pgqueue_due_jobs"], gauges["pgqueue_blocked_jobs"]) == (2, 3)
    [line] = [line.split() for line in capsys.readouterr().out.splitlines() if line.startswith("email")]
    assert (line[1], line[4]) == ("2", "3")
    assert any("No worker serves queue 'email': 2 jobs are waiting" in problem.text for problem in find_problems())
    rows = {row[0]: row[1:] for row in rows_of(text_of(admin.get(OVERVIEW)), "pgqueue-cards pgqueue-queues")}
    assert (rows["email"][0], rows["email"][2]) == ("2", "3")
