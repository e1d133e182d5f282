"""What only a layout shows: the navigation bar on a phone, the tables on a laptop, and long names."""

from datetime import timedelta

import pytest
from django.utils import timezone

from tests.admin.conftest import MAIN_PAGES
from tests.support.admin import busy_site
from tests.support.admin.pages import LIST, page_of
from tests.support.features.monitoring import append, make_worker
from tests.support.features.schedules import make_schedule
from tests.support.jobs import make_attempt, make_job, make_jobs

# The parts of a name are separate text nodes, and one that is broken has a rectangle on each line.
BROKEN_WORDS = """
names => names.flatMap(name => [...name.childNodes]).filter(node => {
    const range = document.createRange();
    range.selectNodeContents(node);
    return range.getClientRects().length > 1;
}).map(node => node.textContent)
"""
OVERFLOWS = "all => all.map(each => each.scrollWidth - each.clientWidth)"
COVERS_TITLE = """
button => {
    const range = document.createRange(), box = button.getBoundingClientRect();
    range.selectNodeContents(document.querySelector("#content h1"));
    return [...range.getClientRects()].some(
        line => line.right > box.left && line.left < box.right && line.bottom > box.top && line.top < box.bottom
    );
}
"""
FONT_SIZE = "element => parseFloat(getComputedStyle(element).fontSize)"
POD = "shop-worker-default-6d5f7c8b9a-q7wzn"

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


@pytest.fixture(params=["en", "de"])
def _in_each_language(request, settings):
    settings.LANGUAGE_CODE = request.param


@pytest.mark.usefixtures("_in_each_language")
def test_bar_fits_a_phone_and_leads_to_every_page(visit):
    page = visit(viewport={"width": 360, "height": 740})
    page.goto(MAIN_PAGES["Effects"])
    bar = page.locator(".pgqueue-navigation")

    for position, address in enumerate(MAIN_PAGES.values()):
        bar.get_by_role("link").nth(position).click()
        page.wait_for_url(address)

        assert page.evaluate("document.documentElement.scrollWidth") == 360, address
        assert bar.bounding_box()["height"] < 740 / 5, address


@pytest.mark.usefixtures("_in_each_language")
def test_error_names_break_only_between_their_parts(visit):
    job = make_job("failed", task_path="shop.tasks.synchronize_subscriptions_of_customer", attempts=1)
    make_attempt(job, error_class="shop.models.Subscription.DoesNotExist", message="No such subscription. " * 9)
    page = visit()

    for address in (page_of(job), MAIN_PAGES["Dead letters"]):
        page.goto(address)
        for width in (390, 800, 1120, 1440):
            page.set_viewport_size({"width": width, "height": 900})

            assert page.locator(".pgqueue-name").evaluate_all(BROKEN_WORDS) == [], (address, width)
            assert page.evaluate("document.documentElement.scrollWidth") == width, (address, width)
    assert page.locator(".pgqueue-error").bounding_box()["width"] > 350


@pytest.mark.parametrize(("language", "lines"), [("en", 1), ("de", 2)])
def test_the_times_of_dead_letters_take_few_lines_on_a_laptop(visit, settings, language, lines):
    settings.LANGUAGE_CODE = language
    job = make_job("failed", attempts=1, finished_at=timezone.now() - timedelta(minutes=39))
    make_attempt(job, message="No such subscription. " * 9)
    page = visit(viewport={"width": 1280, "height": 800})

    page.goto(MAIN_PAGES["Dead letters"])

    assert 1 <= page.locator("td.pgqueue-time time").first.evaluate("time => time.getClientRects().length") <= lines


@pytest.mark.usefixtures("_in_each_language")
def test_tables_fit_a_laptop_and_a_phone(visit):
    busy_site.fill()
    append(task_path="shop.subscriptions.billing.tasks.send_reminder", done=1, failed=1, expired=1, cancelled=1)
    earlier = timezone.now() - timedelta(minutes=12)
    make_worker(f"{POD}:1", turned_at=earlier, queues="default, urgent_notifications")
    make_worker(f"{POD}:2", seen_at=earlier)
    make_jobs(120, "running")
    page = visit()

    for name in ("Overview", "Workers", "Tasks"):
        page.goto(MAIN_PAGES[name])
        for width in (390, 1280):
            page.set_viewport_size({"width": width, "height": 720})

            assert set(page.locator("html, .pgqueue-module, .results").evaluate_all(OVERFLOWS)) == {0}, (name, width)
    assert page.get_by_role("row", name="send_receipt").bounding_box()["height"] < 3 * 20  # A line has 20 pixels.


def test_an_error_has_more_room_than_the_name_of_its_worker(visit):
    job = make_job("failed", attempts=1)
    attempt = make_attempt(job, worker=f"{POD}:1:4c1d9e2a:17:80b3f6d1/1", message="The recipient was refused.")
    page = visit(viewport={"width": 1280, "height": 720})

    page.goto(page_of(job))

    error, worker = (page.get_by_role("cell", name=text) for text in (attempt.message, POD))
    assert error.bounding_box()["width"] > 1.5 * worker.bounding_box()["width"]
    assert worker.evaluate_all(OVERFLOWS) == [0]


def test_schedule_names_break_only_between_their_parts(visit):
    make_schedule(name="shop.subscriptions.tasks.remind_customers_of_their_abandoned_baskets")
    page = visit()
    page.goto(MAIN_PAGES["Schedules"])

    for width in (390, 800, 1280):
        page.set_viewport_size({"width": width, "height": 900})

        assert page.locator(".field-name a").count() == 1
        assert page.locator(".field-name a").evaluate_all(BROKEN_WORDS) == [], width


@pytest.mark.usefixtures("_in_each_language")
def test_the_buttons_for_all_matching_jobs_fit_a_phone(visit):
    make_job()
    page = visit(viewport={"width": 390, "height": 740})

    page.goto(f"{LIST}?status=pending")

    button = page.locator(".pgqueue-matching [value=cancel]").bounding_box()
    assert button["x"] + button["width"] <= 390
    assert page.locator(".pgqueue-matching").evaluate_all(OVERFLOWS) == [0]


def test_the_time_of_a_running_job_stays_on_one_line(visit):
    make_worker("web-1")
    started = timezone.now() - timedelta(seconds=46)
    make_job("running", task_path="shop.synchronize_subscriptions", claimed_by="web-1:7:1", claimed_at=started)
    page = visit()
    page.goto(MAIN_PAGES["Overview"])
    time = page.locator(".pgqueue-workers .pgqueue-note")

    for width in range(1100, 1440, 20):
        page.set_viewport_size({"width": width, "height": 720})

        assert time.evaluate("time => time.getClientRects().length") == 1, width


@pytest.mark.usefixtures("_in_each_language")
def test_the_key_numbers_grow_with_the_font_and_stay_in_their_cards(visit):
    page = visit()
    page.goto(MAIN_PAGES["Overview"])
    devtools, cards = page.context.new_cdp_session(page), page.locator(".pgqueue-numbers > div")

    for font in (16, 24, 32):
        devtools.send("Page.setFontSizes", {"fontSizes": {"standard": font}})
        for width in (360, 800, 1101, 1280):
            page.set_viewport_size({"width": width, "height": 800})

            assert cards.first.locator(".pgqueue-value").evaluate(FONT_SIZE) >= font, (font, width)
            assert set(cards.evaluate_all(OVERFLOWS)) == {0}, (font, width)


@pytest.mark.usefixtures("_in_each_language")
def test_the_history_button_does_not_cover_a_long_title(visit):
    name = "shop.tasks." + "remind_customers" * 9
    job, schedule = make_job(task_path=name), make_schedule(name=name)
    page = visit()

    for address in (page_of(job), f"{MAIN_PAGES['Schedules']}{schedule.pk}/change/"):
        page.goto(address)
        for width in (390, 800, 1024, 1280):
            page.set_viewport_size({"width": width, "height": 800})

            assert not page.locator(".historylink").evaluate(COVERS_TITLE), (address, width)
