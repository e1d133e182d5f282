"""An operator's everyday chores, each at most three clicks from the job list."""

import re
from datetime import timedelta

import pytest

from django_pgqueue.models import Job
from tests.support.admin.pages import LIST
from tests.support.jobs import build_job, make_failed_dependencies

try:
    from playwright.sync_api import expect
except ImportError:  # the `browser` fixture skips these tests with installation instructions
    expect = None

MAX_CLICKS = 3

pytestmark = [pytest.mark.browser, pytest.mark.django_db(transaction=True)]


class Operator:
    """Starts at the job list and counts clicks. Typing is free."""

    def __init__(self, page):
        self.page, self.clicks = page, 0
        self.rows = page.locator("#result_list tbody tr")
        self.message = page.locator(".messagelist")
        self.summary = page.locator(".pgqueue-summary")

    def start(self):
        self.clicks = 0
        self.page.goto(LIST)

    def click(self, role, name):
        self.clicks += 1
        assert self.clicks <= MAX_CLICKS
        content = self.page.get_by_role("main")
        found = content.locator("summary", has_text=name) if role == "menu" else content.get_by_role(role, name=name)
        found.first.click()

    def search(self, text):
        self.page.locator("#searchbar").fill(text)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")


@pytest.fixture
def user(visit, shop):
    operator = Operator(visit())
    operator.start()
    return operator


def test_find_the_jobs_of_an_order(user, shop):
    user.search("order_id:123")
    expect(user.rows).to_contain_text(["send_receipt(order_id=123,", "charge_card(order_id=123,"])
    expect(user.rows).to_have_count(2)

    for text, count in {f"#{shop.done.pk}": 1, "notify_merchant": 2, "tenant:acme": 1, "card has expired": 3}.items():
        user.search(text)
        expect(user.rows).to_have_count(count)


def test_read_the_list(user, shop):
    def row(job):
        return user.rows.filter(has=user.page.locator(f'input[value="{job.pk}"]'))

    expect(row(shop.retrying)).to_contain_text(re.compile(r"ConnectionRefusedError.*acme.*retrying\s*in \d+ \w+"))
    expect(row(shop.scheduled)).to_contain_text(re.compile(r"scheduled\s*in 2 hours"))
    expect(row(shop.due)).to_contain_text(re.compile(r"expires in \d+ minutes\s*pending\s*\d+ \w+ ago"))
    expect(row(shop.expired)).to_contain_text("expired")
    expect(row(shop.done)).to_contain_text("1.3 s")
    expect(row(shop.done).locator("time")).to_have_attribute("title", f"{shop.done.finished_at:%Y-%m-%d %H:%M:%S} UTC")
    expect(row(shop.running).get_by_role("progressbar")).to_have_attribute("value", "62")


def test_filter_by_task_after_a_bulk_enqueue(user):
    Job.objects.bulk_create(build_job() for _ in range(1_100))
    user.start()

    user.click("menu", "Task")
    user.click("link", re.compile(r"^shop\.tasks\.charge_card$"))

    expect(user.rows).to_have_count(5)


def test_read_the_log_of_a_retrying_job_and_run_it_now(user, shop):
    user.click("link", "send_receipt(order_id=123")
    expect(user.summary).to_contain_text("Attempt 3 of 5 failed with ConnectionRefusedError. Next attempt in ")
    traceback, log = (each.bounding_box() for each in user.page.locator(".pgqueue-latest pre").all())
    expect(user.page.locator(".pgqueue-latest .pgqueue-log")).to_contain_text("smtp-1 did not answer")
    assert log["x"] >= traceback["x"] + traceback["width"]

    user.click("button", "Run now")

    expect(user.summary).to_contain_text("Attempt 3 of 5 failed with ConnectionRefusedError. The next is waiting")
    assert shop.retrying.pk in [job.id for job in Job.objects.claim("worker", 100)]


def test_fix_an_argument(user, shop):
    user.click("link", "send_receipt(order_id=124")
    user.click("link", "Edit and requeue")
    user.page.get_by_label("email").fill('"ann@example.com"')
    user.click("button", "Save and requeue")

    expect(user.page.locator("#content h1")).to_have_text("send_receipt(order_id=124, email='ann@example.com')")
    expect(user.page.locator(".pgqueue-history")).to_contain_text("email='ann@example,com'")
    shop.dead.refresh_from_db()
    assert (shop.dead.status, shop.dead.args) == ("pending", [124, "ann@example.com"])


def test_repeat_a_done_job(user, shop):
    user.click("link", "send_receipt(order_id=125")
    user.click("button", "Run again")

    expect(user.summary).to_contain_text("Waiting for a worker")
    copy = Job.objects.latest("pk")
    expect(user.message).to_contain_text(f"Job {shop.sent.pk} was enqueued again as job {copy.pk}.")
    assert (copy.args, Job.objects.get(pk=shop.sent.pk).status) == (shop.sent.args, "done")


def test_move_a_backlog_and_raise_its_priority(user):
    user.search("upload_id:30")
    user.click("button", "Move")
    user.clicks += 1
    user.page.get_by_label("Queue").select_option("slow")
    user.page.get_by_label("Priority").fill("50")
    user.click("button", "Move")

    expect(user.message).to_contain_text("4 jobs were moved.")
    assert [job.args[0] for job in Job.objects.filter(queue_name="slow", priority=50)] == [30] * 4


def test_try_a_few_dead_letters_then_spread_the_rest(user):
    def requeue(label, text):
        user.start()
        user.click("link", "Dead letters")
        user.click("button", "Requeue")
        user.page.get_by_label(label).fill(text)
        user.click("button", "Requeue jobs")

    requeue("Try a few first", "2")
    expect(user.message).to_contain_text("2 jobs were requeued.")
    requeue("Spread over", "1h")
    expect(user.message).to_contain_text("10 jobs were requeued.")

    due = sorted(job.available_at for job in Job.objects.filter(status="pending", args__0__range=(90, 101)))
    assert len(set(due)) >= 10
    assert timedelta(minutes=50) < due[-1] - due[0] < timedelta(minutes=62)


def test_keep_a_secret(user, shop):
    user.search("hunter2")
    expect(user.rows).to_have_count(0)
    user.search("user:ann")
    pages = [user.page.content()]
    user.click("link", "log_in(user='ann', password=********)")
    expect(user.summary).to_be_visible()
    pages.append(user.page.content())
    user.click("link", "Edit and requeue")
    user.page.get_by_label("user", exact=True).fill('"anna"')
    pages.append(user.page.content())
    user.click("button", "Save and requeue")
    expect(user.message).to_contain_text("was edited and requeued")

    assert not any("hunter2" in page for page in [*pages, user.page.content()])
    assert Job.objects.get(pk=shop.secret.pk).args == ["anna", "hunter2"]


def test_requeue_failed_dependencies(user):
    job, parts = make_failed_dependencies()
    user.start()

    user.click("link", "notify_merchant(upload_id=7)")
    expect(user.page.get_by_role("link", name="3 of 5 done, 2 failed")).to_be_visible()
    user.click("button", "Requeue failed dependencies")
    expect(user.message).to_contain_text("2 jobs were requeued.")
    user.click("link", "import_orders(upload_id=7")

    expect(user.page.get_by_role("link", name="notify_merchant")).to_have_attribute("href", f"{LIST}{job.pk}/change/")
    assert not Job.objects.filter(pk__in=parts, status="failed").exists()


def test_jobs_and_filters_are_within_reach_on_a_phone(user):
    user.page.set_viewport_size({"width": 390, "height": 844})
    user.start()

    assert user.page.locator(".pgqueue-filters").bounding_box()["y"] < user.rows.first.bounding_box()["y"] < 422
    assert user.page.evaluate("document.documentElement.scrollWidth") == 390
    user.click("menu", "Queue")
    user.click("link", re.compile("^email$"))
    expect(user.page.locator(".pgqueue-active summary")).to_have_text("Queue: email")
    user.rows.first.get_by_role("checkbox").check()
    expect(user.page.get_by_label("Action:")).to_be_in_viewport()


def test_filter_menu_works_by_keyboard(user):
    menu = user.page.locator(".pgqueue-menu:has(summary:text-is('Queue'))")
    menu.locator("summary").focus()

    for key in ("Enter", "Tab", "Escape"):
        user.page.keyboard.press(key)
    expect(menu.get_by_role("link", name="default")).to_be_hidden()
    for key in ("Enter", "Tab", "Tab", "Enter"):
        user.page.keyboard.press(key)

    expect(user.page).to_have_url(re.compile(r"\?queue=default$"))
