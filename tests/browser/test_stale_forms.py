"""Two operators or tabs at once, and pages on which an operator waits or resumes."""

import pytest
from django.db import connection

from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.models import Job, Pause, Schedule, TaskPause, Worker
from django_pgqueue.overrides import list_overrides, override_limit
from tests.support.admin.pages import LIST, OVERVIEW
from tests.support.app.override_tasks import sync
from tests.support.app.tasks import add
from tests.support.features.monitoring import make_worker
from tests.support.features.schedules import make_schedule
from tests.support.jobs import TASK_PATH, make_job

from .conftest import NARROW_AND_WIDE, check_page, violations

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]

PHONE = {"width": 375, "height": 812}


@pytest.fixture
def schedule_url():
    schedule = make_schedule(task_path=add.module_path, args=[1, 2], expression="30 2 * * *")
    return f"{OVERVIEW}schedule/{schedule.pk}/change/"


def click(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def test_two_tabs_of_a_schedule_keep_both_changes(visit, schedule_url):
    first, second = visit(), visit()
    first.goto(schedule_url)
    second.goto(schedule_url)
    first.get_by_label("Cron expression").fill("0 5 * * *")
    click(first, "Save")

    second.get_by_label("Priority").fill("7")
    click(second, "Save")
    assert second.get_by_text("changed after you opened the page").is_visible()
    assert second.get_by_label("Cron expression").input_value() == "0 5 * * *"
    click(second, "Save")

    assert Schedule.objects.values_list("expression", "priority").get() == ("0 5 * * *", 7)


@pytest.mark.parametrize("has_scripts", [True, False])
def test_run_now_keeps_unsaved_edits(visit, schedule_url, has_scripts):
    page = visit(java_script_enabled=has_scripts)
    page.goto(schedule_url)

    page.get_by_label("Positional arguments").fill("[5, 6]")
    click(page, "Run now")
    assert page.get_by_text("Nothing was done").is_visible() and not Job.objects.exists()
    assert page.get_by_text("The form below says why").bounding_box()["y"] < page.viewport_size["height"]
    click(page, "Save and continue editing")
    click(page, "Run now")

    assert Job.objects.get().args == [5, 6]
    assert f"job {Job.objects.get().pk}" in page.locator(".pgqueue-runs").inner_text()


def test_enter_saves_a_schedule_and_presses_no_other_button(visit, schedule_url):
    page = visit()
    page.goto(schedule_url)

    page.get_by_label("Priority").fill("7")
    page.get_by_label("Priority").press("Enter")
    page.get_by_text("was changed successfully").wait_for()

    assert Schedule.objects.values_list("priority", "is_enabled").get() == (7, True)


def test_an_operator_who_may_not_edit_a_schedule_runs_it(visit, schedule_url):
    page = visit("view_schedule", "run_schedule")
    page.goto(schedule_url)

    click(page, "Run now")

    assert Job.objects.get().args == [1, 2]


def test_a_typed_group_shows_a_colleagues_pause_on_a_phone(visit):
    key = "x" * 120
    sync.enqueue(key, 0)
    override_limit(f"limit:{key}", max_running=0, note="do not resume")
    page = visit(viewport=PHONE)
    page.goto(f"{LIST}groups/override/")

    page.get_by_label("Group", exact=True).fill(f"limit:{key}")
    page.get_by_label("Jobs at a time").fill("1")
    click(page, "Apply")

    assert page.get_by_text("do not resume").is_visible() and list_overrides()[0].is_pause
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]


def test_a_long_key_fits_the_form_for_a_limit_on_a_phone(visit):
    sync.enqueue("x" * 120, 0)
    page = visit(viewport=PHONE)

    page.goto(f"{LIST}groups/override/?group=limit:{'x' * 120}")

    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]


def test_pausing_a_group_does_not_inherit_the_end_of_its_override(visit):
    sync.enqueue("flood", 0)
    override_limit("limit:flood", max_running=1, duration="5m", note="slow API")
    page = visit()
    page.goto(f"{LIST}groups/")

    page.get_by_role("link", name="Pause…").click()
    click(page, "Apply")

    [override] = list_overrides()
    assert (override.is_pause, override.until, override.note) == (True, None, "")


def test_a_short_pause_of_a_queue_shows_the_indefinite_one(visit):
    page = visit()
    paused_queues.pause(connection, "default", "email", "operator 0", "do not resume")
    page.goto(f"{OVERVIEW}pause/add/")

    page.get_by_label("Queue", exact=True).select_option("email")
    page.get_by_label("Hours").fill("0.01")
    click(page, "Pause")

    assert page.get_by_text("do not resume").is_visible() and Pause.objects.get().until is None
    assert violations(page) == []


def test_a_short_pause_of_a_task_shows_the_indefinite_one(visit):
    page = visit()
    page.goto(f"{LIST}tasks/pause/?task={TASK_PATH}")
    paused_tasks.pause(connection, TASK_PATH, "operator 0", "do not resume")

    page.get_by_label("Duration").fill("1m")
    click(page, "Pause")

    assert page.get_by_text("do not resume").is_visible() and TaskPause.objects.get().until is None


@NARROW_AND_WIDE
@pytest.mark.parametrize(
    ("form", "button", "list_url"),
    [
        (f"{OVERVIEW}pause/add/?queue_name=email", "Pause", OVERVIEW),
        (f"{LIST}tasks/pause/?task={TASK_PATH}", "Pause", f"{LIST}tasks/"),
        (f"{LIST}groups/override/?group=limit:a&max_running=0", "Apply", f"{LIST}groups/"),
    ],
    ids=["queue", "task", "group"],
)
def test_a_form_does_not_undo_a_colleagues_resume(visit, viewport, form, button, list_url):
    page, colleague = visit(viewport=viewport), visit()
    page.goto(form)
    click(page, button)
    page.goto(form)
    colleague.goto(list_url)
    click(colleague, "Resume")

    page.get_by_label("Note").fill("wrong totals")
    click(page, button)
    assert "has ended" in page.get_by_role("alert").inner_text()
    assert not (Pause.objects.exists() or TaskPause.objects.exists() or list_overrides())
    check_page(page)
    click(page, button)

    [pause] = [*Pause.objects.all(), *TaskPause.objects.all(), *list_overrides()]
    assert pause.note == "wrong totals"


@NARROW_AND_WIDE
@pytest.mark.parametrize("typed", ["limit:other", ""])
def test_reset_ends_the_override_that_the_form_describes(visit, viewport, typed):
    override_limit("limit:shown", max_running=1)
    override_limit("limit:other", max_running=0)
    page = visit(viewport=viewport)
    page.goto(f"{LIST}groups/override/?group=limit:shown")

    page.get_by_label("Group", exact=True).fill(typed)
    check_page(page)
    click(page, "Reset")

    assert [override.group for override in list_overrides()] == ["limit:other"]


@NARROW_AND_WIDE
def test_pausing_a_group_warns_that_its_timed_limit_will_not_return(visit, viewport):
    sync.enqueue("flood", 0)
    override_limit("limit:flood", max_running=1, duration="8h")
    page = visit(viewport=viewport)
    page.goto(f"{LIST}groups/")

    page.get_by_role("link", name="Pause…").click()
    click(page, "Apply")

    assert page.get_by_text("“1 running”, won't return when this one ends").is_visible()
    check_page(page)


def test_an_edit_of_a_job_leaves_newer_arguments(visit):
    job = make_job(task_path=add.module_path, args=[1, 2])
    page = visit()
    page.goto(f"{LIST}{job.pk}/edit/")
    job.edit(args=[1, 99])

    page.get_by_label("a", exact=True).fill("5")
    click(page, "Save")

    assert "99" in page.locator(".pgqueue-call").inner_text() and Job.objects.get().args == [1, 99]


def test_the_page_of_a_pause_resumes_only_that_pause(visit):
    ids = [paused_queues.pause(connection, "default", "email", name) for name in ("ada", "bob")]
    page = visit("pause_queue")
    page.goto(f"{OVERVIEW}pause/{ids[0]}/change/")

    click(page, "Resume")

    assert page.get_by_text("1 pause was removed.").is_visible() and Pause.objects.get().paused_by == "bob"


def test_the_page_of_a_worker_follows_its_drain(visit):
    worker = make_worker()
    page = visit()
    page.goto(f"{OVERVIEW}worker/{worker.pk}/change/")
    state = page.locator(".pgqueue-worker .pgqueue-state")

    click(page, "Stop claiming")
    assert state.inner_text() == "draining"
    Worker.objects.update(is_claiming=False)
    state.get_by_text("drained").wait_for()

    worker.resume()  # The button must follow too.
    click(page, "Stop claiming")
    assert Worker.objects.get().is_drained


@NARROW_AND_WIDE
def test_the_page_of_a_worker_follows_its_exit(visit, viewport):
    worker, _other = make_worker("web-1"), make_worker("web-2")
    page = visit(viewport=viewport)
    page.goto(f"{OVERVIEW}worker/{worker.pk}/change/")

    with page.expect_event("load"):
        worker.delete()

    assert page.url.endswith(f"{OVERVIEW}worker/")
    assert page.locator(".messagelist li").all_inner_texts() == ["The worker has exited."]
    check_page(page)


def test_each_value_on_a_workers_card_has_a_label(visit):
    make_worker()
    page = visit(viewport=PHONE)

    page.goto(OVERVIEW)

    labels = page.locator(".pgqueue-workers td").evaluate_all(
        "cells => cells.map(cell => getComputedStyle(cell, '::before').content)"
    )
    assert labels == ['"State"', '"Queues"', '"Running"', '"Longest-running jobs"']
