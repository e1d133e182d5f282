"""
The admin under themes from PyPI. The project is in theme_site/, and serves this suite's database.

With SCREENSHOTS set to a directory, this saves a picture of every page under each theme.
"""

import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
from django.db import connection
from django.utils import timezone

from django_pgqueue.models import Effect, Job, Pause, Schedule, Worker
from tests.admin.conftest import MAIN_PAGES
from tests.chaos.server import free_port
from tests.support.admin import incident
from tests.support.admin.pages import LIST, page_of
from tests.support.features.schedules import SchedulingWorker
from tests.support.helpers import wait_until
from tests.support.jobs import make_job
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, server_environment
from tests.support.repository.documents import ROOT

PACKAGES = ("django-unfold", "django-jazzmin", "django-grappelli", "djangocms-admin-style", "django-daisy")
APP = "/admin/django_pgqueue/"
WIDTH, PHONE_WIDTH = 1440, 390
PHONE_PAGES = ("jobs", "failed-jobs", "confirm", "workers", "pauses")
TITLES = {"overview": "Overview", "confirm": "Requeue jobs", "dead-letters": "Dead letters", "tasks": "Tasks"}
CLIPPED_BUTTONS = """
[...document.querySelectorAll(".pgqueue-button, .pgqueue-queues button")]
    .filter(button => button.scrollWidth > button.clientWidth).map(button => button.textContent)
"""
HAS_BORDER = "field => parseFloat(getComputedStyle(field).borderTopWidth) > 0"
UNREACHABLE = """
links => links.filter(link => {
    const box = link.getBoundingClientRect();
    return !link.contains(document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2));
}).map(link => link.textContent)
"""
THEMES = ["stock", "unfold", "jazzmin", "grappelli"]

pytestmark = [pytest.mark.browser, pytest.mark.package, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def page(theme, open_page, admin_client):
    variables = {
        "DATABASE_NAME": connection.settings_dict["NAME"],
        "DJANGO_SETTINGS_MODULE": "settings",
        "THEME": theme,
    }
    site = Project(ROOT / "tests/browser/theme_site", server_environment() | variables, programs_with(*PACKAGES))
    port = free_port()
    with site.running("python", "-m", "django", "runserver", "--noreload", "--insecure", f"127.0.0.1:{port}"):
        wait_until(lambda: is_listening(port), "the server")
        session = admin_client.cookies["sessionid"].value
        page = open_page(f"http://127.0.0.1:{port}", session=session, viewport={"width": WIDTH, "height": 900})
        yield page
        page.close()


def is_listening(port):
    with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@pytest.mark.parametrize("theme", [*THEMES, "djangocms_admin_style", "django_daisy"])
def test_bar_can_be_clicked_without_scrolling(page, shop):
    links = page.locator(".pgqueue-navigation a")

    for address in (*MAIN_PAGES.values(), page_of(shop.dead), f"{APP}schedule/add/", f"{APP}pause/add/"):
        page.goto(address)

        assert links.all_text_contents() == list(MAIN_PAGES), address
        assert links.evaluate_all(UNREACHABLE) == [], address


@pytest.mark.parametrize("theme", THEMES)
def test_problems_of_an_incident_fit_in_600_pixels(page, theme, screenshot):
    incident.stage()
    page.set_viewport_size({"width": 1280, "height": 1400})

    page.goto(APP)

    screenshot(page, f"{theme}-incident", 1400)
    assert page.locator(".pgqueue-now").bounding_box()["height"] <= 600
    assert page.evaluate(CLIPPED_BUTTONS) == []
    page.locator("summary", has_text="export_orders").click()
    assert page.locator(".pgqueue-now code:visible").count() == 1


@dataclass
class Visitor:
    """Uses the admin in a *page*, and checks the layout of each page that it is asked to `show`."""

    page: Any
    theme: str
    screenshot: Callable

    def show(self, name, address=None):
        if address:
            assert self.page.goto(address).status == 200
        self.page.wait_for_load_state()
        self.screenshot(self.page, f"{self.theme}-{name}", 900)
        assert self.page.evaluate("document.documentElement.scrollWidth") <= WIDTH, name
        for part in self.page.locator(".pgqueue-module, .pgqueue-form:not(.pgqueue-dates), .pgqueue-toolbar").all():
            assert part.bounding_box()["width"] > 400, name
        assert self.page.evaluate(CLIPPED_BUTTONS) == [], name
        for label, path in MAIN_PAGES.items():
            if self.page.url.endswith(path):
                current = self.page.locator(".pgqueue-navigation [aria-current]:visible")
                assert current.all_inner_texts() == [label], name
                assert self.page.get_by_text("(Show all)").count() == 0, name
        if name in TITLES:
            assert self.page.get_by_role("heading", name=TITLES[name], exact=True).count() == 1, name
        if name in PHONE_PAGES:
            self.show_on_phone(name)

    def show_on_phone(self, name):
        self.page.set_viewport_size({"width": PHONE_WIDTH, "height": 900})
        if self.theme != "grappelli":  # it has no layout for phones
            self.page.wait_for_function(f"document.documentElement.scrollWidth <= {PHONE_WIDTH}")
            for table in self.page.locator("#result_list").all():
                assert table.bounding_box()["width"] <= PHONE_WIDTH, name
        self.screenshot(self.page, f"{self.theme}-{name}-phone", 900)
        self.page.set_viewport_size({"width": WIDTH, "height": 900})

    def click(self, selector):
        with self.page.expect_navigation():
            self.page.locator(selector).locator("visible=true").first.click()

    def save(self):
        self.click("[name=_save]")

    def run_action(self, name, row):
        self.page.locator(f".action-select[value='{row.pk}']").check()
        with self.page.expect_navigation():
            self.page.locator("select[name=action]").first.select_option(name, force=True)
            self.page.locator("[name=index]").first.click()


@pytest.fixture
def visitor(page, theme, screenshot):
    return Visitor(page, theme, screenshot)


@pytest.fixture
def worker():
    with SchedulingWorker("web-1:4711"):
        return Worker.objects.get()


@pytest.mark.parametrize("theme", THEMES)
def test_the_overview_and_workers_are_usable(visitor, shop, worker):
    visitor.show("home", "/admin/")
    visitor.click(f"a[href='{APP}']")
    visitor.show("overview")

    Worker.objects.update(seen_at=timezone.now())
    visitor.show("workers", f"{APP}worker/")
    visitor.show("worker", f"{APP}worker/{worker.pk}/change/")


@pytest.mark.parametrize("theme", THEMES)
def test_the_pages_of_a_job_are_usable(visitor, page, shop):
    visitor.show("retrying-job", page_of(shop.retrying))
    visitor.show("job", page_of(shop.dead))
    visitor.click("#pgqueue-edit_and_requeue")
    visitor.show("edit")
    visitor.click("text=Back to the job")
    visitor.click("#pgqueue-requeue")
    visitor.show("move", f"{LIST}{shop.dead.pk}/move/")
    page.get_by_label("Priority").fill("5")
    visitor.click(".pgqueue-form button")
    assert Job.objects.filter(pk=shop.dead.pk, status="pending", priority=5).exists()
    visitor.show("history", f"{LIST}{shop.dead.pk}/history/")


@pytest.mark.parametrize("theme", THEMES)
def test_the_lists_of_jobs_are_usable(visitor, page, shop):
    visitor.show("jobs", LIST)
    visitor.run_action("requeue", shop.expired)
    assert Job.objects.get(pk=shop.expired.pk).status == "pending"
    visitor.show("failed-jobs", f"{LIST}?status=failed")
    page.locator("summary", has_text="Time of failure").click()
    page.get_by_label("From", exact=True).fill("2020-01-01")
    visitor.show("dates")
    visitor.click(".pgqueue-dates button")
    assert page.url.endswith("?status=failed&from=2020-01-01&to=")
    visitor.click(".pgqueue-matching [value=requeue]")
    visitor.show("confirm")
    assert page.get_by_role("button", name="Requeue jobs").is_visible()
    visitor.show("dead-letters", f"{LIST}dead-letters/")
    visitor.show("tasks", f"{LIST}tasks/")
    make_job("blocked", lane="order:customer:7")
    visitor.show("groups", f"{LIST}groups/")
    visitor.show("stack", f"{LIST}{shop.done.pk}/stack/")


@pytest.mark.parametrize("theme", THEMES)
def test_the_pages_of_schedules_are_usable(visitor, page, worker):
    page.goto(f"{APP}schedule/")
    visitor.click(f"a[href^='{APP}schedule/add/']")
    for name, value in {"task_path": "shop.tasks.send_receipt", "args": "[7]", "every_seconds": "soon"}.items():
        page.locator(f"[name={name}]").fill(value)
    visitor.save()
    visitor.show("add-schedule")
    for field in page.locator("#schedule_form :is([type=text], [type=number], textarea):not([type=search])").all():
        assert field.evaluate(HAS_BORDER), field.get_attribute("name")
    page.locator("[name=every_seconds]").fill("1h")
    visitor.save()
    visitor.show("schedules")
    schedule = Schedule.objects.get(task_path="shop.tasks.send_receipt", args=[7], every_seconds=3_600)
    visitor.show("schedule", f"{APP}schedule/{schedule.pk}/change/")
    visitor.click("[formaction$='/switch_off/']")
    assert not Schedule.objects.get().is_enabled
    visitor.show("delete-schedule", f"{APP}schedule/{schedule.pk}/delete/")


@pytest.mark.parametrize("theme", THEMES)
def test_the_pages_of_paused_queues_are_usable(visitor, shop):
    visitor.show("add-pause", f"{APP}pause/add/?queue_name=email")
    visitor.save()
    visitor.show("pause", f"{APP}pause/{Pause.objects.get().pk}/change/")
    visitor.show("pauses", f"{APP}pause/")
    visitor.run_action("resume", Pause.objects.get())
    assert not Pause.objects.exists()


@pytest.mark.parametrize("theme", THEMES)
def test_the_pages_of_effects_are_usable(visitor, page, shop):
    effect = Effect.objects.create(key="charge:order-102", status="unknown", job_id=shop.held.pk, token="t")
    visitor.show("effects", f"{APP}effect/")
    visitor.run_action("answer_selected", effect)
    visitor.show("answer")
    visitor.show("effect", f"{APP}effect/{effect.pk}/change/")
    page.get_by_label("It happened").check()
    visitor.save()
    assert Effect.objects.get(pk=effect.pk).status == "happened"
