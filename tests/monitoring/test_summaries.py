"""Where nothing is wrong, the overview and the health check still don't deny that jobs are waiting."""

import pytest

from django_pgqueue.monitoring import health
from django_pgqueue.problems.detection import find_problems
from tests.support.database.rows import HOUR, from_now
from tests.support.features.limits import TWO, admit
from tests.support.features.monitoring import register_fake_worker, run_checks
from tests.support.jobs import enqueue, enqueue_in, enqueue_jobs, make_job

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

NONE_READY = "No jobs are ready to run."
PAUSED = "waiting for a queue's pause or outage to end."


@pytest.fixture(autouse=True)
def _worker():
    register_fake_worker()


def summary():
    [text] = [problem.text for problem in find_problems() if problem.kind == "all_well"]
    return text


def health_message(**options):
    check = run_checks(**options)["jobs"]
    assert check.ok
    return check.message


def test_the_due_jobs_of_a_paused_queue_are_counted(pgqueue):
    pgqueue("pause", "email")
    enqueue_jobs(5, queue_name="email")
    enqueue_in([TWO] * 3, queue_name="email")
    make_job(queue_name="email", available_at=from_now(HOUR))

    assert summary() == "No problems found, but the jobs of paused queues wait."
    assert health_message() == f"{NONE_READY} 8 jobs are {PAUSED}"
    assert health_message(queue_names=["default"]) == NONE_READY


def test_a_paused_queue_is_mentioned_beside_the_oldest_job_of_another(pgqueue):
    pgqueue("pause", "email")
    enqueue(queue_name="email")
    job_id = enqueue()

    assert health_message().startswith(f"The oldest due job, {job_id} in")
    assert health_message().endswith(f" s. 1 job is {PAUSED}")


@pytest.mark.parametrize(("limit", "shown"), [(3, "3+"), (4, "3")])
def test_a_capped_number_of_paused_jobs_says_so(pgqueue, monkeypatch, limit, shown):
    monkeypatch.setattr(health, "COUNT_LIMIT", limit)
    pgqueue("pause", "email")
    enqueue_jobs(3, queue_name="email")

    assert health_message() == f"{NONE_READY} {shown} jobs are {PAUSED}"


@pytest.mark.parametrize("attempts", [0, 1])
def test_jobs_that_are_due_later_are_mentioned(attempts):
    job = make_job(attempts=attempts, available_at=from_now(HOUR))

    assert health_message() == f"{NONE_READY} Some jobs are scheduled or retrying, such as job {job.pk}."


def test_the_summary_claims_nothing_about_jobs_behind_a_limit():
    enqueue_in([TWO] * 9)
    admit()

    assert summary() == "No problems found. 1 worker is running."
    assert health_message().endswith("7 jobs are blocked by an order key or a limit.")
