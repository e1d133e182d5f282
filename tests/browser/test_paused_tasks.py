"""The Tasks page in a browser: pausing and resuming a task, and what its numbers count."""

import pytest

from django_pgqueue.models import TaskPause
from tests.support.app.tasks import refuse_order
from tests.support.features.monitoring import append
from tests.support.jobs import make_job

from .conftest import NARROW_AND_WIDE, check_page, violations

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


def test_an_operator_pauses_and_resumes_a_task_on_a_phone(visit):
    append(task_path=refuse_order.module_path, done=1)
    page = visit("view_job", "pause_queue", viewport={"width": 375, "height": 812})
    page.goto("/admin/django_pgqueue/job/tasks/")

    page.get_by_role("link", name="Pause", exact=True).click()
    page.get_by_label("Note").fill("wrong totals")
    assert violations(page) == []
    page.get_by_role("button", name="Pause").click()

    page.get_by_text("wrong totals").wait_for()
    assert TaskPause.objects.get().task_path == refuse_order.module_path
    assert violations(page) == []
    assert page.evaluate("document.documentElement.scrollWidth") <= 375

    page.get_by_role("button", name="Resume").click()

    page.get_by_text("The task was resumed").wait_for()
    assert not TaskPause.objects.exists()


@NARROW_AND_WIDE
def test_the_page_says_that_it_leaves_out_what_operators_cancelled(visit, viewport):
    append(task_path=refuse_order.module_path, done=1, cancelled=2)
    make_job(task_path=refuse_order.module_path).cancel()
    page = visit("view_job", viewport=viewport)

    page.goto("/admin/django_pgqueue/job/tasks/")

    assert page.get_by_text("2 cancelled").is_visible()
    assert page.get_by_text("leaves out those that were cancelled by an operator").is_visible()
    check_page(page)
