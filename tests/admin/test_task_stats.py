"""The Tasks page."""

import json
import random
import re
from datetime import timedelta
from html import unescape

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from django_pgqueue.admin.job_pages import task_stats
from django_pgqueue.core.counters import OTHERS, TaskCounters
from django_pgqueue.models import Figures
from tests.support.admin.pages import LIST, shown_ids, task_rows, text_of, without_tags
from tests.support.features.monitoring import append, fail
from tests.support.helpers import second_connection, sql
from tests.support.jobs import make_job

TASKS = f"{LIST}tasks/"

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def record(task_path, ran, waited=(), **outcomes):
    counters = TaskCounters()
    counts = counters.of("default", task_path)
    for name, count in ({"done": len(ran)} | outcomes).items():
        setattr(counts, name, count)
    counts.ran.observe(*ran)
    counts.waited.observe(*waited)
    Figures.objects.create(tasks=json.loads(counters.to_json()))


def table(client, query=""):
    return task_rows(text_of(client.get(TASKS + query)))


def test_a_row_has_counts_rates_and_percentiles(viewer):
    record("shop.tasks.export", [2.98] * 18 + [55, 58], [0.02] * 20, done=17, retried=2, failed=1, expired=4)

    assert table(viewer)["export"] == {
        "Task": "export shop.tasks",
        "Attempts": "20",
        "Failure rate": "15% failed",
        "Failed jobs": "1",
        "Expired": "4 expired",
        **dict.fromkeys(["Due", "Running"], "0"),
        "Median wait": "20 ms",
        "p95 wait": "p95 20 ms",
        "Median run": "3 s",
        "p95 run": "p95 60 s",
        "Total run": "2 min",
        "Trend": "First half of the period: 0 attempts, 0 unsuccessful. Second half: 20 attempts, 3 unsuccessful.",
    }


def test_each_p95_is_in_the_column_of_its_median(viewer):
    record("shop.tasks.export", [2.98] * 18 + [55, 58], [0.02] * 18 + [0.5, 0.5])

    cells = map(without_tags, re.findall(r"<td.*?</td>", text_of(viewer.get(TASKS)), re.S))

    assert [re.findall(r"\d+ m?s", cell) for cell in cells if "p95" in cell] == [["20 ms", "500 ms"], ["3 s", "60 s"]]


def test_shown_percentiles_are_within_a_quarter_of_the_exact_ones(viewer):
    rng = random.Random(1)
    samples = {f"task_{mu + 4}": sorted(rng.lognormvariate(mu, 1) for _ in range(200)) for mu in range(-4, 11)}
    for name, durations in samples.items():
        record(f"shop.tasks.{name}", durations)

    rows = table(viewer)

    for name, durations in samples.items():
        for heading, exact in (("Median run", durations[99]), ("p95 run", durations[189])):
            number, unit = rows[name][heading].split()[-2:]
            assert 1 <= float(number) * {"ms": 0.001, "s": 1, "min": 60, "h": 3_600}[unit] / exact <= 1.25


def test_rare_failures_and_rare_successes_are_not_rounded_away(viewer):
    append(task_path="shop.tasks.good", done=99_999, retried=1)
    append(task_path="shop.tasks.bad", done=1, retried=99_999)
    append(task_path="shop.tasks.late", expired=1)

    rates = {name: row.get("Failure rate") for name, row in table(viewer).items()}

    assert rates == {"good": "0.1% failed", "bad": "99.9% failed", "late": None}


def test_rows_are_sorted_and_invalid_parameters_fall_back(viewer):
    record("shop.tasks.busy", [0.1] * 9)
    record("shop.tasks.slow", [30] * 2)
    record("shop.tasks.flaky", [1] * 4, done=1, retried=3)
    queries = ("", "?o=-run_p95", "?o=run_p95", "?o=-failure_rate", "?o=-task", "?o=%00&since=ever")

    first = [next(iter(table(viewer, query))) for query in queries]

    assert first == ["busy", "slow", "busy", "flaky", "slow", "busy"]


def test_each_column_has_one_heading_and_the_menu_sorts_by_every_number(viewer):
    append(done=1, expired=1, cancelled=1)
    labels = task_stats.BACKLOG_LABELS | {name: column.label for name, column in task_stats.COLUMNS.items()}

    page = text_of(viewer.get(f"{TASKS}?o=task"))

    orders = [re.findall(r"o=-(\w+)", each) for each in re.findall(r"<th [^>]*pgqueue-number.*?</th>", page, re.S)]
    cells = [
        re.findall('data-label="(.*?)"', each) for each in re.findall("<td [^>]*pgqueue-number.*?</td>", page, re.S)
    ]
    assert [[labels[name] for name in names] for names in orders] == cells
    assert {len(names) for names in orders} == {1}
    [menu] = re.findall("pgqueue-menu.*?</details>", page, re.S)
    assert dict(re.findall(r'o=-(\w+)".*?>(.*?)</a>', menu)) == {"task": "Task", **labels}
    assert ">Task ↑<" in menu


def test_a_second_number_links_to_its_jobs(viewer):
    make_job(lane="order:a")
    limited = make_job("blocked", lane="order:a")
    retrying = make_job(attempts=1, available_at=timezone.now() + timedelta(hours=1))

    links = re.findall(r'<small [^>]*><a href="(.*?)">(.*?)</a>', text_of(viewer.get(TASKS)))

    listed = {text: shown_ids(viewer.get(unescape(link))) for link, text in links}
    assert listed == {"1 limited": [limited.pk], "1 retrying": [retrying.pk]}


def test_the_period_selects_the_counters(viewer):
    for minutes_ago in (5, 5 * 60, 5 * 24 * 60, 8 * 24 * 60):
        append(minutes_ago, done=1)

    attempts = [table(viewer, f"?since={since}")["send_receipt"]["Attempts"] for since in ("hour", "day", "week")]

    assert attempts == ["1", "2", "3"]


def test_links_list_the_jobs_and_names_stay_text(viewer):
    path = "shop.tasks.<b>&send"
    recent, old = fail(2, task_path=path), fail(minutes_ago=90, task_path=path)
    done = make_job("done", task_path=path)
    append(queue_name=OTHERS, task_path=OTHERS, failed=1)

    page = text_of(viewer.get(f"{TASKS}?since=hour"))

    links = map(unescape, re.findall(rf'href="({LIST}\?task=[^"]*)"', page))
    assert [sorted(shown_ids(viewer.get(link))) for link in links] == [[*recent, *old, done.pk], recent + old]
    assert "<b>" not in page


def test_the_page_is_bounded(viewer, monkeypatch):
    monkeypatch.setattr(task_stats, "SHOWN_TASKS", 3)
    assert "No jobs ran in this period." in text_of(viewer.get(TASKS))
    with CaptureQueriesContext(connection) as none:
        viewer.get(TASKS)
    for number in range(5):
        append(task_path=f"shop.tasks.task_{number}", done=number + 1)

    with CaptureQueriesContext(connection) as several:
        rows = table(viewer)

    assert list(rows) == ["task_4", "task_3", "task_2"]
    assert len(several) == len(none)


def test_the_page_requires_the_permission_to_view_jobs(make_staff):
    assert make_staff("view_worker").get(TASKS).status_code == 403


@pytest.mark.system
def test_a_locked_table_is_reported(viewer):
    with second_connection() as other:
        sql(other, "BEGIN; LOCK TABLE django_pgqueue_job")

        assert "The job tables are locked" in text_of(viewer.get(TASKS))


def test_a_name_can_break_after_underscores(admin):
    append(task_path="shop.tasks._send_<b>", done=1)

    assert b">_<wbr>send_<wbr>&lt;b&gt;" in admin.get(f"{LIST}tasks/").content
