"""
An incident drill: the overview reports several simultaneous problems, and following its remedies fixes them.

1,010 jobs have failed for three reasons, a task is stuck, a queue has no worker, a worker was killed, and a session
that is idle in a transaction has locked a row that tasks need.
"""

import re

import psycopg
import pytest
from django.db import connections

from django_pgqueue.models import Job, Worker
from django_pgqueue.problems import facts
from tests.support.app import night_tasks
from tests.support.app.models import Mark
from tests.support.helpers import run_sql, wait_until

try:
    from playwright.sync_api import expect
except ImportError:  # the `browser` fixture skips these tests with installation instructions
    expect = None

OVERVIEW = "/admin/django_pgqueue/"
FAILURES = {night_tasks.send_receipt: 412, night_tasks.charge_card: 321, night_tasks.update_index: 277}
WITHIN = 10_000  # milliseconds

pytestmark = [pytest.mark.browser, pytest.mark.slow, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def night(start_worker, monkeypatch):
    """Cause the incident, and yield the session that holds the row lock."""
    monkeypatch.setattr(facts, "BUSY_AFTER_SECONDS", 0.5)
    monkeypatch.setattr(facts, "BLOCKED_AFTER_SECONDS", 0.5)
    worker = start_worker("--queue", "default", "--concurrency", "4").wait_ready()
    for task, count in FAILURES.items():
        task.enqueue_many([[number] for number in range(count)])
    wait_until(lambda: Job.objects.filter(status="failed").count() == 1_010, "the failures")

    mark = Mark.objects.create(note="stock")
    parameters = connections["default"].get_connection_params()
    parameters = {name: parameters.get(name) for name in ("dbname", "host", "user", "port", "password")}
    session = psycopg.connect(**parameters, application_name="shell")
    session.execute("SELECT FROM app_mark WHERE id = %s FOR UPDATE", [mark.pk])
    hanging = night_tasks.sum_up_stock.enqueue()
    wait_until(lambda: Job.objects.get(pk=hanging.id).status == "running", "the task that hangs")
    night_tasks.count_stock.enqueue_many([[mark.pk]] * 4)
    night_tasks.write_report.enqueue_many([[number] for number in range(140)])

    killed = start_worker("--queue", "email").wait_ready()
    [name] = wait_until(lambda: Worker.objects.filter(process_id=killed.pid).values_list("name", flat=True), "its row")
    killed.kill_all()
    run_sql("UPDATE django_pgqueue_worker SET seen_at = seen_at - interval '5 min' WHERE name = %s", [name])
    # As if it had begun hours ago.
    run_sql("UPDATE django_pgqueue_job SET claimed_at = claimed_at - interval '2 h' WHERE id = %s", [hanging.job_id])
    run_sql("UPDATE django_pgqueue_job SET available_at = available_at - interval '12 min' WHERE queue_name = 'slow'")
    assert worker.process.poll() is None
    yield session
    session.close()


def test_overview_guides_operator_through_incident(visit, night, start_worker):
    page = visit(viewport={"width": 1440, "height": 900})
    page.goto(OVERVIEW)
    problems = page.locator(".pgqueue-problems li:not(#pgqueue-failing)")

    def problem(text):
        return problems.filter(has_text=re.compile(text))

    unserved = problem(r"No worker serves queue 'slow': 140 jobs are waiting, the oldest for 12 min")
    locked = problem(rf"waiting .*for a lock held by session {night.info.backend_pid} \(idle in transaction.*'shell'\)")
    failing = [
        problem("send_receipt has had 412 failed attempts since .*ConnectionRefusedError"),
        problem("charge_card has had 321 failed attempts since .*PermissionError"),
        problem("update_index has had 277 failed attempts since .*TimeoutError"),
    ]
    gone = problem("Worker .* has not sent a heartbeat")
    stuck = problem(r"\(sum_up_stock\) has been running for 2 h")
    for each in (unserved, locked, *failing, gone, stuck):
        expect(each).to_be_visible(timeout=WITHIN)

    # Start a worker for the unserved queue, which also replaces the killed one
    unserved.locator("summary").click()
    [queue] = re.findall(r"runworker --queue (\w+)", unserved.inner_text())
    start_worker("--queue", queue, "--queue", "email")
    expect(unserved).to_have_count(0, timeout=60_000)

    # End the session
    locked.locator("summary").click()
    [statement] = re.findall(r"SELECT pg_terminate_backend\(\d+\)", locked.inner_text())
    run_sql(statement)
    expect(locked).to_have_count(0, timeout=WITHIN)

    # Inspect and cancel the stuck job
    stuck.get_by_role("link", name="Show").click()
    page.locator("#result_list").get_by_role("link", name="sum_up_stock").click()
    page.get_by_role("link", name="Current stack").click()
    expect(page.locator("pre")).to_have_text(re.compile("night_tasks.py.*sum_up_stock", re.DOTALL))
    page.get_by_role("link", name="Back to the job").click()
    page.get_by_role("button", name="Cancel job").click()
    expect(page.locator(".messagelist")).to_have_text(re.compile("was running. It was cancelled"))

    # Fix the cause and requeue
    Mark.objects.create(note=night_tasks.MENDED)
    for _cause in FAILURES:
        page.goto(OVERVIEW)
        problem("failed attempts").first.get_by_role("link", name="Show").click()
        page.locator("#action-toggle").check()
        page.get_by_role("button", name=re.compile("Select all")).click()
        page.get_by_label("Action:").select_option("requeue")
        page.get_by_role("button", name=re.compile("^(Go|Run)")).first.click()
        page.get_by_role("button", name="Requeue jobs").click()
        expect(page.locator(".messagelist")).to_have_text(re.compile("jobs were requeued"))
    wait_until(lambda: not Job.objects.filter(status__in=["pending", "running", "failed"]).exists(), "all jobs")

    page.goto(OVERVIEW)
    expect(problems.filter(has_not_text="heartbeat")).to_have_count(0, timeout=WITHIN)
