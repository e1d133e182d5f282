"""A queue with very many jobs doesn't hide the dead letters of another, and a count that may be too low says so."""

import json
from io import StringIO
from itertools import product

import pytest
from django.core.management import call_command
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone, translation

from django_pgqueue.admin.overview import page as overview
from django_pgqueue.db.monitoring import failures, statistics
from django_pgqueue.models import Job, stats
from django_pgqueue.monitoring.prometheus import StatsCollector
from django_pgqueue.problems.blocked_jobs import stuck_dependents
from tests.support.admin import incident
from tests.support.admin.pages import OVERVIEW, rows_of, text_of
from tests.support.features.monitoring import append, fail, make_worker, problems
from tests.support.helpers import run_sql
from tests.support.jobs import make_job

LIMIT = 4

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def _low_limits(db, monkeypatch):
    """The view is restored when the test's transaction is rolled back."""
    [(view,)] = run_sql("SELECT pg_get_viewdef('django_pgqueue_queues_now')")
    run_sql(f"CREATE OR REPLACE VIEW django_pgqueue_queues_now AS {view.replace('10000', str(LIMIT))}")
    monkeypatch.setattr(stats, "COUNT_LIMIT", LIMIT)
    monkeypatch.setattr(statistics, "COUNT_LIMIT", LIMIT)
    monkeypatch.setattr(statistics, "SEARCHED_DEAD_LETTERS", 10)


def counts(field):
    return {queue.queue_name: str(getattr(queue, field)) for queue in Job.objects.stats().queues}


def fail_payments_and_then(newsletters):
    fail(2, minutes_ago=600, queue_name="payments")
    fail(newsletters, queue_name="email")


def samples(name):
    found = (sample for family in StatsCollector().collect() for sample in family.samples if sample.name == name)
    return {tuple(sample.labels.values()): sample.value for sample in found}


def printed(*flags):
    call_command("pgqueue", "stats", *flags, stdout=(output := StringIO()))
    return output.getvalue()


@pytest.mark.parametrize(
    ("newsletters", "expected"),
    [
        (1, {"email": "1", "payments": "2", "default": "0", "slow": "0"}),
        (3, {"email": "3", "payments": "2", "default": "0", "slow": "0"}),
        (7, {"email": "4+", "payments": "2", "default": "0", "slow": "0"}),
        (9, {"email": "4+", "payments": "1+", "default": "0+", "slow": "0+"}),
        (10, {"email": "4+", "default": "0+", "slow": "0+"}),
    ],
)
def test_the_dead_letters_of_each_queue_are_counted_separately(newsletters, expected):
    make_job("done", finished_at=timezone.now())
    fail_payments_and_then(newsletters)

    assert counts("dead_letters") == expected
    assert set(counts("running").values()) == {"0"}


def test_a_queue_behind_a_flood_has_the_time_of_its_latest_dead_letter():
    fail(minutes_ago=900, queue_name="payments")
    fail_payments_and_then(5)

    [queue] = [queue for queue in Job.objects.stats().queues if queue.queue_name == "payments"]

    latest = Job.objects.filter(queue_name="payments").latest("finished_at").finished_at
    assert queue.last_dead_letter_at.timestamp() == pytest.approx(latest.timestamp(), abs=0.001)


def test_only_a_flood_costs_another_statement():
    def statements():
        with CaptureQueriesContext(connection) as captured:
            Job.objects.stats()
        return len(captured)

    without_jobs = statements()
    fail(LIMIT - 1)
    below_the_limit = statements()
    fail()

    assert (below_the_limit, statements()) == (without_jobs, without_jobs + 1)


@pytest.mark.parametrize(
    ("field", "is_shared"), [("running", True), ("blocked", True), ("waiting_for_dependencies", True), ("due", False)]
)
@pytest.mark.parametrize("total", [LIMIT - 1, LIMIT])
def test_every_queue_is_marked_when_a_shared_limit_is_reached(monkeypatch, field, is_shared, total):
    found = [statistics.QueueNow("email", **{field: total - 1}), statistics.QueueNow("slow", **{field: 1})]
    monkeypatch.setattr(statistics, "queues_now", lambda connection: found)

    mark = "+" if is_shared and total == LIMIT else ""
    assert counts(field) == {"email": f"{total - 1}{mark}", "slow": f"1{mark}", "default": f"0{mark}"}


@pytest.mark.parametrize(("failed", "counted", "expected"), [(3, 0, "3"), (5, 0, "4+"), (5, 5, "5")])
def test_failures_that_no_worker_has_reported_are_marked_at_the_limit(failed, counted, expected):
    fail(failed, task_path="shop.mail")
    append(task_path="shop.mail", failed=counted, done=1)

    [task], [summary] = Job.objects.stats().tasks, stats.read_tasks(connection, 1)

    assert {counts("failed")["default"], str(task.failed), str(summary.counts.failed)} == {expected}


def test_the_metrics_count_each_queue_and_name_the_lower_bounds():
    fail_payments_and_then(5)
    counted, marked = samples("pgqueue_dead_letters"), samples("pgqueue_lower_bound")
    fail(5, queue_name="email")

    assert (counted["payments",], counted["email",]) == (2, LIMIT)
    assert marked == {("email", "pgqueue_dead_letters"): 1}
    assert samples("pgqueue_lower_bound")["default", "pgqueue_dead_letters"] == 1


def test_the_command_marks_lower_bounds_in_text_and_json():
    before = printed()
    fail(10, minutes_ago=600, queue_name="email")

    assert "+" not in before
    assert " 0+ " in printed() and "A + marks a lower bound, and queues may be missing." in printed()
    assert [queue["lower_bounds"] for queue in json.loads(printed("--json"))["queues"]] == [["dead_letters"]] * 3


@pytest.mark.parametrize(("newsletters", "total", "default"), [(3, "5", "0"), (7, "6+", "0"), (10, "4+", "0+")])
def test_the_overview_marks_lower_bounds(admin_client, settings, newsletters, total, default):
    settings.LANGUAGE_CODE = "en"
    fail_payments_and_then(newsletters)

    page = text_of(admin_client.get(OVERVIEW))

    assert {row[0]: row[8] for row in rows_of(page, "pgqueue-cards pgqueue-queues")}["default"] == default
    assert f'?status=failed">{total}</a></dd>' in page
    assert ("?status=failed&amp;queue=default" in page) == (default == "0+")


@pytest.mark.parametrize("flags", [(), ("--by-task",)])
@pytest.mark.parametrize("failed", [0, 1])
def test_the_command_says_that_successes_are_counted_later_than_failures(flags, failed):
    fail(failed)

    assert "The last minute can be missing" in printed(*flags)


def attempts_by_task():
    return sorted((each.subject.task_path, str(each.subject.capped_failures)) for each in problems("failing_task"))


@pytest.mark.parametrize(
    ("tasks", "errors", "expected"),
    [
        ("a", "xxx", [("a", "3")]),
        ("a", "xyxyxy", [("a", "2+"), ("a", "2+")]),  # Its errors share the sample of a task.
        ("abc", "xxx", [("a", "2+"), ("b", "2+"), ("c", "2+")]),  # The tasks share a limit.
    ],
)
def test_the_sampled_attempts_of_a_task_behind_a_flood_are_marked(monkeypatch, tasks, errors, expected):
    monkeypatch.setattr(failures, "SCANNED_ATTEMPTS", 6)
    monkeypatch.setattr(failures, "SAMPLED_JOBS", 4)
    for task_path, error in [*product(tasks, errors), *[("noisy", "x")] * 6]:
        incident.fail(task_path, {"finished_at": timezone.now()}, error_class=error)

    assert attempts_by_task() == [*expected, ("noisy", "6+")]


@pytest.mark.parametrize(("attempts", "notices"), [(3, 0), (4, 1)])
def test_a_failing_task_does_not_hide_that_others_may_have_been_missed(monkeypatch, attempts, notices):
    monkeypatch.setattr(failures, "SEARCHED_ATTEMPTS", 3)
    for _ in range(attempts):
        incident.fail("noisy")

    assert (len(problems("failing_task")), len(problems("incomplete_check"))) == (1, notices)


@pytest.mark.parametrize(("is_partial", "text"), [(False, "2 jobs are waiting"), (True, "2+ jobs are waiting")])
def test_jobs_with_failed_dependencies_are_marked_if_not_all_were_checked(is_partial, text):
    with translation.override("en"):
        [problem] = stuck_dependents([1, 2], "default", is_partial=is_partial)

    assert problem.text.startswith(text)


@pytest.mark.parametrize("count", [1, 3])
def test_the_overview_says_if_it_leaves_out_workers(admin_client, settings, monkeypatch, count):
    settings.LANGUAGE_CODE = "en"
    monkeypatch.setattr(overview, "SHOWN_WORKERS", 2)
    for number in range(count):
        make_worker(f"web-{number}")

    assert ("Only the first 2 workers are shown." in text_of(admin_client.get(OVERVIEW))) == (count == 3)
