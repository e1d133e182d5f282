"""
Fixtures that drive the system's Chromium through Playwright. Nothing is downloaded.

A test fails if a page reports an error, including a Content-Security-Policy violation, or requests another host.
"""

import os
import shutil
from pathlib import Path

import pytest

FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-dev-shm-usage",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
]
TIMEOUT_MILLISECONDS = 60_000  # a busy machine may need several seconds for a page
NARROW_AND_WIDE = pytest.mark.parametrize(
    "viewport", [{"width": 375, "height": 812}, {"width": 1440, "height": 900}], ids=["narrow", "wide"]
)
# Describing the elements that pass, and sending them to Python, would take longer than the checks.
FIND_VIOLATIONS = """
axe.run({runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"], resultTypes: ["violations"]})
    .then(results => results.violations.map(each => [each.id, each.nodes.map(node => node.html)]))
"""


# Package scope, not session scope: Playwright keeps an event loop running in this thread, which would break other
# tests.
@pytest.fixture(scope="package")
def browser():
    playwright_api = pytest.importorskip("playwright.sync_api", reason="pip install '.[browser]'")
    names = ("chromium", "chromium-browser", "google-chrome")
    path = os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, names)), None)
    if not path:
        pytest.skip("no Chromium: apt-get install chromium, or set CHROMIUM")
    playwright_api.expect.set_options(timeout=TIMEOUT_MILLISECONDS)
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []
    with pytest.MonkeyPatch.context() as patch, playwright_api.sync_playwright() as playwright:
        patch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
        for action in ("click", "press"):
            patch.setattr(playwright_api.Locator, action, _then_wait_for_page(getattr(playwright_api.Locator, action)))
        chromium = playwright.chromium.launch(executable_path=path, args=FLAGS + as_root)
        yield chromium
        chromium.close()


@pytest.fixture
def open_page(browser):
    """Open pages, each in its own browser context. Their reported errors are checked at teardown."""
    contexts, problems = [], []

    def open_page(base_url, *, session=None, color_scheme="light", **options):
        context = browser.new_context(
            base_url=base_url, locale="en-GB", timezone_id="UTC", color_scheme=color_scheme, **options
        )
        contexts.append(context)
        if session is not None:
            context.add_cookies([{"name": "sessionid", "value": session, "url": base_url}])
        page = context.new_page()
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", lambda message: problems.append(message.text) if message.type == "error" else None)
        page.on("request", lambda request: problems.extend(_foreign(request.url, base_url)))
        # A route turns off the browser's cache. The headless shell needs none, because it requests no icons.
        if "headless" not in os.environ.get("CHROMIUM", ""):
            page.route("**/favicon.ico", lambda route: route.fulfill(status=204))
        page.set_default_timeout(TIMEOUT_MILLISECONDS)
        return page

    yield open_page
    for context in contexts:
        context.close()
    assert problems == []


@pytest.fixture
def visit(open_page, live_server, django_user_model):
    """Open the admin as a user with the permissions *codenames*, or as a superuser if none are given."""
    from django.contrib.auth.models import Permission
    from django.test import Client

    def visit(*codenames, **options):
        number = django_user_model.objects.count()
        user = django_user_model.objects.create_user(f"operator {number}", is_staff=True, is_superuser=not codenames)
        user.user_permissions.set(Permission.objects.filter(codename__in=codenames))
        client = Client()
        client.force_login(user)
        return open_page(live_server.url, session=client.cookies["sessionid"].value, **options)

    return visit


@pytest.fixture
def shop(monkeypatch, request):
    """The jobs of `shop_jobs`, whose tasks appear to be in ``shop.tasks``."""
    from django_pgqueue import registry
    from django_pgqueue.models import calls
    from tests.support.admin.shop_jobs import TASKS, make_shop_jobs

    for path, task in TASKS.items():
        monkeypatch.setitem(registry._found, path, task)
    calls._find_function.cache_clear()
    request.addfinalizer(calls._find_function.cache_clear)
    return make_shop_jobs()


@pytest.fixture(autouse=True)
def _in_english_and_utc(settings):
    settings.LANGUAGE_CODE = "en-us"
    settings.TIME_ZONE = "UTC"


@pytest.fixture(autouse=True)
def _no_thread_is_left():
    """Override the thread leak check, because Playwright's threads outlive each test."""


@pytest.fixture
def screenshot(request):
    """Save a screenshot for the docs when run by ``make screenshots``."""
    directory = os.environ.get("SCREENSHOTS")

    def screenshot(page, name, height):
        if directory:
            clip = {"x": 0, "y": 0, "width": page.viewport_size["width"], "height": height}
            page.screenshot(path=Path(directory) / f"{name}.png", clip=clip, animations="disabled")

    return screenshot


def violations(page):
    """The WCAG 2.1 AA violations that axe finds on *page*, as (rule, elements) pairs."""
    from axe_playwright_python.sync_playwright import Axe

    page.evaluate(Axe().axe_script)
    return page.evaluate(FIND_VIOLATIONS)


def check_page(page):
    """Assert that *page* is accessible and fits its window."""
    assert violations(page) == []
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def _then_wait_for_page(action):
    """
    Make an action that opens a page return when that page has loaded, as ``goto()`` does. Playwright returns at the
    start of the response, so a test would examine half of the page, or use a control whose script hasn't run.
    """

    def act(locator, *args, **options):
        action(locator, *args, **options)
        locator.page.wait_for_load_state()

    return act


def _foreign(url, base_url):
    return [] if url.startswith((base_url, "data:")) else [f"a request to {url}"]
