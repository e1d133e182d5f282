"""Run the guide on batches as written, on real workers."""

import json
import os
from collections import Counter
from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from django_pgqueue.core.outcomes import MAX_SNOOZES
from django_pgqueue.models import Job, Schedule
from tests.support.app.models import Mark
from tests.support.features.schedules import RARELY_SECONDS, make_tick
from tests.support.helpers import run_sql, wait_until
from tests.support.repository.documents import DOCS, ROOT, blocks
from tests.support.workers.processes import RECOVERING, barrier, expire_leases

pytestmark = pytest.mark.django_db(transaction=True)

SLOTS = 4

# What the page leaves to the reader. A slow row waits while the test holds the barrier 1.
BODIES = {
    "def import_row(upload_id, row): ...": """
def import_row(upload_id, row):
    Mark.objects.create(note=f"row {row}")
    if row.startswith("slow"):
        connection.cursor().execute("SELECT pg_advisory_xact_lock_shared(1)")
    if row.startswith("bad") and not Mark.objects.filter(note="fixed").exists():
        raise Fail(row)
""",
    "def send_report(text): ...": """
def send_report(text):
    Mark.objects.create(note=f"report {text}")
""",
    "def fetch_rows(): ...": 'def fetch_rows(): return ["slow feed"]',
    "def render_month(month): ...": 'def render_month(month): return f"{month}\\n"',
}
PROJECT = """
from django.db import connection
from django_pgqueue import Fail
from tests.support.app.models import Mark

def progress(pk):
    return Upload.objects.get(pk=pk).progress()

def start_several(*files):
    uploads = [start(rows) for rows in files]
    whole = summarize.using(depends_on=[each.summary_id for each in uploads], on_dependency_failure="run")
    whole.enqueue(Upload.objects.create().pk)
    return [each.pk for each in uploads]

@task(priority=100, atomic=True)
def view(name, *args):
    result = globals()[name](*args)
    return getattr(result, "pk", result)
"""
SETTINGS = """
import os, sys
from tests.settings import *

sys.path.insert(0, os.path.dirname(__file__))  # the example project has a shop too
INSTALLED_APPS += ["shop"]
MEDIA_ROOT = os.path.dirname(__file__)
"""


@pytest.fixture
def start_shop(tmp_path, start_worker):
    source = "\n".join(each.text for each in blocks(DOCS / "howto/batches.md", "python"))
    for stub, body in BODIES.items():
        source = source.replace(stub, body.strip())
    source = source.replace('"@hourly"', f"every={RARELY_SECONDS}")  # Only a test makes it due.
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/tasks.py").write_text(source + PROJECT)
    (tmp_path / "batch_settings.py").write_text(SETTINGS)
    run_sql("CREATE TABLE shop_upload (id bigserial PRIMARY KEY, summary_id bigint, report text NOT NULL)")
    variables = {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]), "DJANGO_SETTINGS_MODULE": "batch_settings"}
    workers = []

    def start(slots=SLOTS):
        workers.append(start_worker(f"--concurrency={slots}", **variables, **RECOVERING))
        return workers[-1].wait_ready()

    yield start
    for worker in workers:
        worker.kill_all()
    run_sql("DROP TABLE shop_upload")


def enqueue(task, *args):
    statement = "SELECT pgqueue_enqueue(%s, %s, priority => 100)"
    return run_sql(statement, [f"shop.tasks.{task}", json.dumps(args)])[0][0]


def call(name, *args):
    """Call a function of the guide in a worker, as a view would, and return its result."""
    return wait_until(Job.objects.filter(pk=enqueue("view", name, *args), status="done").first, name).return_value


def jobs(task):
    return Job.objects.filter(task_path=f"shop.tasks.{task}")


def notes(prefix):
    marks = Mark.objects.filter(note__startswith=f"{prefix} ").order_by("pk")
    return [mark.note.removeprefix(f"{prefix} ") for mark in marks]


def reports():
    """Wait until no job is left, and return the reports that were sent."""
    wait_until(lambda: not Job.objects.filter(finished_at=None).exists(), "all jobs to finish")
    return notes("report")


def wait_at_barrier(key, count):
    query = "SELECT count(*) FROM pg_locks JOIN pg_database ON oid = database WHERE datname = current_database()"
    query += " AND locktype = 'advisory' AND (classid, objid) = (0, %s) AND NOT granted"
    wait_until(lambda: run_sql(query, [key]) == [(count,)], f"{count} jobs at the barrier")


def test_a_batch_survives_a_kill_and_reports_once(start_shop):
    good = [*(f"first {n}" for n in range(100)), "slow 1", "slow 2", *(f"last {n}" for n in range(100))]
    worker = start_shop()

    with barrier(1):
        upload = call("start", ["bad 1", "bad 2", *good])
        wait_at_barrier(1, 2)
        wait_until(lambda: call("progress", upload) == "200 of 204 done, 2 failed", "the other rows")
        worker.kill_all()
    expire_leases()
    start_shop()

    assert reports() == ["202 of 204 done, 2 failed"]
    assert Counter(notes("row")) == Counter(good)
    assert jobs("import_row").filter(attempts=2).count() == 2


def test_an_empty_file_gets_a_report_that_outlasts_its_jobs(start_shop):
    start_shop()

    upload = call("start", [])

    assert reports() == ["0 of 0 done"]
    assert Job.objects.prune(0) and not jobs("summarize").exists()
    assert call("progress", upload) == "0 of 0 done"


def test_a_cancelled_batch_reports_what_it_imported_and_stays_cancelled(start_shop):
    start_shop()
    with barrier(1):
        upload = call("start", ["bad", "slow 1", "slow 2", "slow 3", *(f"slow later {n}" for n in range(50))])
        wait_at_barrier(1, SLOTS)
        enqueue("stop", upload)
        start_shop(slots=1)  # The first worker has no free slot.
        wait_until(lambda: jobs("stop").count() > 1, "the waiting rows to be cancelled")

    [report] = reports()
    imported = len(notes("row"))
    Mark.objects.create(note="fixed")
    call("retry", upload)

    assert SLOTS <= imported < 53
    assert report == f"{imported} of 54 done, 1 failed, {53 - imported} cancelled"
    assert reports()[1:] == [f"{imported + 1} of 54 done, {53 - imported} cancelled"]
    assert notes("row")[imported:] == ["bad"]


def test_a_report_goes_ahead_of_the_rows_of_a_later_batch(start_shop):
    start_shop(slots=1)

    call("start_several", ["small"], [f"large {n}" for n in range(2000)])

    wait_until(lambda: notes("report"), "the first report")
    report = Mark.objects.get(note="report 1 of 1 done")
    assert Mark.objects.filter(pk__lt=report.pk).count() < 1500


def test_a_batch_of_batches_is_stopped_through_each_inner_batch(start_shop):
    start_shop(slots=1)
    with barrier(1):
        uploads = call("start_several", ["slow 1", "slow 2"], ["slow 3", "slow 4"])
        wait_at_barrier(1, 1)
        for upload in uploads:
            enqueue("stop", upload)

    assert sorted(reports()) == ["0 of 2 done, 2 cancelled", "1 of 2 done, 1 cancelled", "2 of 2 done"]
    assert notes("row") == ["slow 1"]


def test_a_retry_after_the_report_sends_one_more(start_shop):
    start_shop()
    upload = call("start", ["bad", "good"])
    assert reports() == ["1 of 2 done, 1 failed"]
    assert jobs("import_row").prune(0) == 1
    Mark.objects.create(note="fixed")

    call("retry", upload), call("retry", upload)

    assert reports() == ["1 of 2 done, 1 failed", "2 of 2 done"]
    assert (call("progress", upload), notes("row")) == ("2 of 2 done", ["good", "bad"])


def test_a_summary_waits_for_a_row_that_was_requeued_after_its_release(start_shop):
    start_shop()
    with barrier(1):
        call("start", ["bad", "slow"])
        wait_until(jobs("import_row").filter(status="failed").exists, "the failure")
        wait_until(lambda: jobs("summarize").reschedule("1h"), "the summary to be postponed")
    wait_until(jobs("summarize").filter(status="pending").exists, "the release")
    Mark.objects.create(note="fixed")
    with transaction.atomic():
        jobs("import_row").filter(status="failed").requeue()
        jobs("import_row").hold()

    wait_until(jobs("summarize").run_now)
    wait_until(jobs("summarize").filter(snoozes__gt=0).exists, "the summary to snooze")
    assert (jobs("summarize").get().available_at - timezone.now()) * MAX_SNOOZES > timedelta(days=1)
    wait_until(jobs("import_row").unhold)
    wait_until(lambda: not jobs("import_row").live().exists(), "the row to finish")
    wait_until(jobs("summarize").run_now)

    assert reports() == ["2 of 2 done"]


def test_a_schedule_starts_no_batch_while_the_last_is_unfinished(start_shop):
    def run_schedule():
        runs = jobs("import_feed").filter(status="done").count()
        make_tick(name)
        wait_until(lambda: jobs("import_feed").filter(status="done").count() > runs, "the schedule's run")
        return jobs("summarize").count()

    start_shop()
    name = wait_until(Schedule.objects.filter(task_path="shop.tasks.import_feed").first, "the schedule").name

    with barrier(1):
        while_running = [run_schedule(), run_schedule()]
    assert reports() == ["1 of 1 done"]

    assert (while_running, run_schedule()) == ([1, 1], 2)


def test_the_summary_joins_the_files_of_the_parts_in_their_order(start_shop, tmp_path):
    start_shop()

    call("start_export", 7, ["jan", "feb", "mar"])

    summary = wait_until(jobs("join_months").filter(status="done").first, "the summary")
    assert (tmp_path / summary.return_value).read_text() == "jan\nfeb\nmar\n"
