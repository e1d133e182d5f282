"""Pause and resume a task in a browser."""

import pytest

from django_pgqueue.models import TaskPause
from tests.support.app.tasks import refuse_order
from tests.support.monitoring import append

from .conftest import violations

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
