"""How the overview presents problems: the card of failing tasks, folded remedies, pauses and drains."""

import re
from datetime import timedelta
from html import unescape

import pytest
from django.db import OperationalError, connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_pgqueue.admin import JobAdmin
from django_pgqueue.admin.overview import problems as overview_problems
from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.db.monitoring import backlog
from django_pgqueue.models import Job, Worker
from django_pgqueue.overrides import override_limit
from tests.support.admin import incident
from tests.support.admin.incident import fail
from tests.support.admin.pages import OVERVIEW, page_of, text_of, without_tags
from tests.support.app import admin_tasks
from tests.support.app.paused_tasks import rationed
from tests.support.features.limits import ONE
from tests.support.features.monitoring import make_worker, problems
from tests.support.helpers import run_sql
from tests.support.jobs import make_attempt, make_job, member

pytestmark = [pytest.mark.system, pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def section(client):
    [found] = re.findall(r'<section class="pgqueue-now".*?</section>', text_of(client.get(OVERVIEW)), re.S)
    return found


def summaries(markup):
    """The visible texts of the problems whose remedy is folded."""
    found = re.findall(r"<summary>(.*?)</summary>", markup, re.S)
    return [unescape(without_tags(each.replace("</b>:", ":"))) for each in found]


def failures(client):
    return summaries("".join(re.findall(r'id="pgqueue-failing".*?</ul>', section(client), re.S)))


def test_failing_tasks_share_a_card_and_show_the_latest_message_of_each_error(viewer):
    for message in ("earlier", "disk full"):
        fail("shop.export", message=message)
    fail("shop.export", error_class="requests.HTTPError", fingerprint="f-503", message="busy")
    retrying = make_job(task_path="shop.mail", attempts=3)
    make_attempt(retrying, attempt=3, message="", ended_at=timezone.now())

    assert failures(viewer) == [
        "export 2 attempts OSError: disk full",
        "export 1 attempt HTTPError (503): busy",
        "mail 1 attempt OSError",
    ]
    assert section(viewer).count("Failing tasks") == 1


@pytest.mark.parametrize("use_tz", [True, False])
def test_each_failing_task_says_when_it_last_failed(viewer, settings, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Europe/Berlin"
    for task_path, minutes in [("shop.a", 55), ("shop.a", 50), ("shop.b", 20), ("shop.c", -10)]:
        fail(task_path).failed_attempts.update(ended_at=timezone.now() - timedelta(minutes=minutes))

    lines = re.findall(r'class="pgqueue-last-failed">(.*?)</span>', section(viewer))

    assert lines == ["last: 50 min ago", "last: 20 min ago", "last: 0 s ago"]


def test_the_problems_come_before_the_chart(viewer):
    page = text_of(viewer.get(OVERVIEW))

    assert page.index('id="pgqueue-now"') < page.index('id="pgqueue-hour"')


def test_a_count_that_may_be_too_low_is_marked(viewer, monkeypatch):
    monkeypatch.setattr("django_pgqueue.db.monitoring.failures.SCANNED_ATTEMPTS", 2)
    for _ in range(3):
        fail("shop.export")

    assert failures(viewer) == ["export 2+ attempts OSError: unplugged"]


def test_a_message_is_masked_before_it_is_shortened_and_stays_text(viewer):
    secret = "tiger-lily-" * 4
    message = f'"><b>{secret}</b>{"x" * 160} {secret} {"y" * 100}'
    fail(admin_tasks.log_in.module_path, {"args": ["ann", secret]}, message=message)

    markup = section(viewer)

    [line] = failures(viewer)
    assert line == f'log_in 1 attempt OSError: "><b>********</b>{"x" * 160} ******** {"y" * 12}…'
    assert "tiger" not in markup and "<b>*" not in markup


def test_no_message_is_shown_if_the_arguments_are_too_large_to_mask_it(viewer):
    columns = {"args": ["ann", "tiger"], "kwargs": {"filler": [str(hash((each,))) for each in range(9_000)]}}
    fail(admin_tasks.log_in.module_path, columns, message="Tiger: tiger")

    assert failures(viewer) == ["log_in 1 attempt OSError"]


@pytest.mark.parametrize("method", ["get_queryset", "has_view_permission"])
def test_no_message_is_shown_of_a_job_that_a_subclass_hides(admin, monkeypatch, method):
    hidden, _ = fail("shop.a", message="private"), fail("shop.b", message="public")
    overrides = {
        "get_queryset": lambda self, request: Job.objects.exclude(pk=hidden.pk),
        "has_view_permission": lambda self, request, obj=None: obj != hidden,
    }
    monkeypatch.setattr(JobAdmin, method, overrides[method])

    assert admin.get(page_of(hidden)).status_code in (302, 403)
    assert failures(admin) == ["a 1 attempt OSError", "b 1 attempt OSError: public"]


def test_only_the_first_lines_have_a_message(viewer, monkeypatch):
    monkeypatch.setattr(overview_problems, "SHOWN_MESSAGES", 1)
    fail("shop.a")
    fail("shop.b")

    assert failures(viewer) == ["a 1 attempt OSError: unplugged", "b 1 attempt OSError"]


def test_query_count_is_independent_of_the_lines(admin):
    def add_lines(numbers):
        for number in numbers:
            fail(f"shop.failing_{number}")
            make_worker(f"web-{number}", drained_at=timezone.now())
            paused_queues.pause(connection, "default", f"queue {number}", "ada")
            paused_tasks.pause(connection, "shop.paused", f"operator {number}")
            incident.postpone("shop.paused")

    def count_queries():
        admin.get(OVERVIEW)
        with CaptureQueriesContext(connection) as queries:
            admin.get(OVERVIEW)
        return len(queries)

    add_lines(range(2))
    few = count_queries()
    add_lines(range(2, 12))

    assert count_queries() == few


def test_every_command_is_folded_and_every_pause_has_one_line(admin):
    incident.stage()
    override_limit(rationed, max_running=1)
    member(ONE)
    override_limit(ONE.name, max_running=0)
    Worker.objects.filter(drained_at=None).update(serves={"named": ["email"], "excluded": []})

    markup = section(admin)

    one_line = {"failing_task", "paused_queue", "paused_task", "paused_group", "limit_override", "drained_worker"}
    kinds = [problem.kind for problem in problems()]
    unfolded = re.sub(r"</summary>.*?</details>", "", markup, flags=re.S)
    assert {*one_line, "unserved_queue", "gone_worker"} <= set(kinds)
    assert markup.count("pgqueue-line") == sum(kind in one_line for kind in kinds)
    assert "manage.py runworker" in markup and "manage.py" not in unfolded and "A drain lasts" not in unfolded
    assert "Check the system log" in unfolded


def test_the_first_steps_are_not_folded(admin):
    markup = section(admin)

    assert "manage.py runworker" in markup and "<details" not in markup


def test_each_line_has_its_own_id_which_outlasts_changes(admin):
    def ids():
        return set(re.findall(r'<li [^>]*id="(pgqueue-problem-[^"]+)"', section(admin)))

    make_worker("draining", drained_at=timezone.now())
    make_worker("drained", drained_at=timezone.now(), is_claiming=False)
    make_worker()
    fail("shop.a")
    paused_queues.pause(connection, "default", "slow", "ada")
    before = ids()

    fail("shop.a", fingerprint="another")
    fail("shop.a", error_class="builtins.KeyError")
    paused_queues.pause(connection, "default", "email", "ada")
    paused_queues.pause(connection, "default", "slow", "ada", "another note")

    after = ids()
    assert (len(before), len(after)) == (4, 6) and before < after


def test_the_id_of_a_line_follows_its_http_status(viewer):
    def statuses_by_id():
        return re.findall(r'id="(pgqueue-problem-[^"]+)".*?OSError \((\d+)\)', section(viewer), re.S)

    make_worker()
    for fingerprint in ("f-500", "f-503"):
        fail("shop.a", fingerprint=fingerprint)
    before = statuses_by_id()

    fail("shop.a", fingerprint="f-503")

    assert len(before) == 2 and statuses_by_id() == before[::-1]


def raise_in_database(code):
    return lambda *args: run_sql(f"DO $$ BEGIN RAISE {code}; END $$")


def test_a_detail_is_left_out_if_its_table_has_been_locked_since_the_problems_were_found(viewer, monkeypatch):
    incident.stage()
    monkeypatch.setattr(backlog, "read", raise_in_database("lock_not_available"))
    monkeypatch.setattr(JobAdmin, "get_queryset", raise_in_database("lock_not_available"))

    markup = section(viewer)

    assert "export_orders 1 attempt OSError" in summaries(markup)
    assert "resize_image" in markup and " waiting<" not in markup


def test_other_database_errors_are_not_hidden(viewer, monkeypatch):
    incident.stage()
    monkeypatch.setattr(backlog, "read", raise_in_database("out_of_memory"))

    with pytest.raises(OperationalError, match="out_of_memory"):
        viewer.get(OVERVIEW)


@pytest.mark.parametrize(
    ("busy", "lines"),
    [
        ([], ["Workers 'a', 'b' are drained and claim no jobs."]),
        (["a", "b"], ["Workers 'a', 'b' are draining: they finish their jobs and claim no more."]),
        (
            ["b"],
            [
                "Worker 'b' is draining: it finishes its jobs and claims no more.",
                "Worker 'a' is drained and claims no jobs.",
            ],
        ),
    ],
)
def test_a_worker_is_draining_until_its_jobs_have_finished(viewer, busy, lines):
    make_worker()
    for name in "ab":
        make_worker(name, drained_at=timezone.now(), is_claiming=False)
    for name in busy:
        make_job("running", claimed_by=f"{name}:7:token/1")

    assert [line for line in summaries(section(viewer)) if "drain" in line] == lines
    assert [problem.text for problem in problems("drained_worker")] == lines


def test_doctor_calls_a_worker_draining_until_it_has_stopped_claiming(pgqueue):
    make_worker("a", drained_at=timezone.now())
    make_worker("ab", drained_at=timezone.now(), is_claiming=False)
    make_job("running", claimed_by="abc:7:token/1")

    output = pgqueue("doctor", code=None)

    assert "Worker 'a' is draining" in output and "Worker 'ab' is drained" in output
