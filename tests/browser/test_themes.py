"""
The admin under themes from PyPI. The project is in theme_site/, and serves this suite's database.

With SCREENSHOTS set to a directory, this saves a picture of every page under each theme.
"""

import socket
from contextlib import suppress

import pytest
from django.db import connection
from django.utils import timezone

from django_pgqueue.models import Effect, Job, Pause, Schedule, Worker
from tests.admin.conftest import MAIN_PAGES
from tests.chaos.server import free_port
from tests.support import incident
from tests.support.admin_pages import LIST, make_job, page_of
from tests.support.documents import ROOT
from tests.support.helpers import wait_until
from tests.support.packages import programs_with
from tests.support.projects import Project, server_environment
from tests.support.schedules import SchedulingWorker

PACKAGES = ("django-unfold", "django-jazzmin==4.*", "django-grappelli==5.*", "djangocms-admin-style", "django-daisy")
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


@pytest.mark.parametrize("theme", THEMES)
def test_every_page_is_usable(page, theme, shop, screenshot):
    def show(name, address=None):
        if address:
            assert page.goto(address).status == 200
        page.wait_for_load_state()
        screenshot(page, f"{theme}-{name}", 900)
        assert page.evaluate("document.documentElement.scrollWidth") <= WIDTH, name
        for part in page.locator(".pgqueue-module, .pgqueue-form:not(.pgqueue-dates), .pgqueue-toolbar").all():
            assert part.bounding_box()["width"] > 400, name
        assert page.evaluate(CLIPPED_BUTTONS) == [], name
        for label, path in MAIN_PAGES.items():
            if page.url.endswith(path):
                assert page.locator(".pgqueue-navigation [aria-current]:visible").all_inner_texts() == [label], name
                assert page.get_by_text("(Show all)").count() == 0, name
        if name in TITLES:
            assert page.get_by_role("heading", name=TITLES[name], exact=True).count() == 1, name
        if name in PHONE_PAGES:
            show_on_phone(name)

    def show_on_phone(name):
        page.set_viewport_size({"width": PHONE_WIDTH, "height": 900})
        if theme != "grappelli":  # it has no layout for phones
            page.wait_for_function(f"document.documentElement.scrollWidth <= {PHONE_WIDTH}")
            for table in page.locator("#result_list").all():
                assert table.bounding_box()["width"] <= PHONE_WIDTH, name
        screenshot(page, f"{theme}-{name}-phone", 900)
        page.set_viewport_size({"width": WIDTH, "height": 900})

    def click(selector):
        with page.expect_navigation():
            page.locator(selector).locator("visible=true").first.click()

    def save():
        click("[name=_save]")

    def run_action(name, row):
        page.locator(f".action-select[value='{row.pk}']").check()
        with page.expect_navigation():
            page.locator("select[name=action]").first.select_option(name, force=True)
            page.locator("[name=index]").first.click()

    # The overview
    with SchedulingWorker("web-1:4711"):
        worker = Worker.objects.get()
    show("home", "/admin/")
    click(f"a[href='{APP}']")
    show("overview")

    # Jobs
    show("retrying-job", page_of(shop.retrying))
    show("job", page_of(shop.dead))
    click("#pgqueue-edit_and_requeue")
    show("edit")
    click("text=Back to the job")
    click("#pgqueue-requeue")
    show("move", f"{LIST}{shop.dead.pk}/move/")
    page.get_by_label("Priority").fill("5")
    click(".pgqueue-form button")
    assert Job.objects.filter(pk=shop.dead.pk, status="pending", priority=5).exists()
    show("history", f"{LIST}{shop.dead.pk}/history/")
    show("jobs", LIST)
    run_action("requeue", shop.expired)
    assert Job.objects.get(pk=shop.expired.pk).status == "pending"
    show("failed-jobs", f"{LIST}?status=failed")
    page.locator("summary", has_text="Time of failure").click()
    page.get_by_label("From", exact=True).fill("2020-01-01")
    show("dates")
    click(".pgqueue-dates button")
    assert page.url.endswith("?status=failed&from=2020-01-01&to=")
    click(".pgqueue-matching [value=requeue]")
    show("confirm")
    assert page.get_by_role("button", name="Requeue jobs").is_visible()
    show("dead-letters", f"{LIST}dead-letters/")
    show("tasks", f"{LIST}tasks/")
    make_job("blocked", lane="order:customer:7")
    show("groups", f"{LIST}groups/")
    show("stack", f"{LIST}{shop.done.pk}/stack/")

    # Schedules
    page.goto(f"{APP}schedule/")
    click(f"a[href^='{APP}schedule/add/']")
    for name, value in {"task_path": "shop.tasks.send_receipt", "args": "[7]", "every_seconds": "soon"}.items():
        page.locator(f"[name={name}]").fill(value)
    save()
    show("add-schedule")
    for field in page.locator("#schedule_form :is([type=text], [type=number], textarea):not([type=search])").all():
        assert field.evaluate(HAS_BORDER), field.get_attribute("name")
    page.locator("[name=every_seconds]").fill("1h")
    save()
    show("schedules")
    schedule = Schedule.objects.get(task_path="shop.tasks.send_receipt", args=[7], every_seconds=3_600)
    show("schedule", f"{APP}schedule/{schedule.pk}/change/")
    click("[formaction$='/switch_off/']")
    assert not Schedule.objects.get().is_enabled
    show("delete-schedule", f"{APP}schedule/{schedule.pk}/delete/")

    # Paused queues
    show("add-pause", f"{APP}pause/add/?queue_name=email")
    save()
    show("pause", f"{APP}pause/{Pause.objects.get().pk}/change/")
    show("pauses", f"{APP}pause/")
    run_action("resume", Pause.objects.get())
    assert not Pause.objects.exists()

    # Workers
    Worker.objects.update(seen_at=timezone.now())
    show("workers", f"{APP}worker/")
    show("worker", f"{APP}worker/{worker.pk}/change/")

    # Effects
    effect = Effect.objects.create(key="charge:order-102", status="unknown", job_id=shop.held.pk, token="t")
    show("effects", f"{APP}effect/")
    run_action("answer_selected", effect)
    show("answer")
    show("effect", f"{APP}effect/{effect.pk}/change/")
    page.get_by_label("It happened").check()
    save()
    assert Effect.objects.get().status == "happened"
