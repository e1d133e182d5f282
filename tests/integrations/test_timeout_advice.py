"""Run the examples of the timeouts guide as written, on real workers and with the real pandas."""

import os
import time
import zipfile
from unittest import mock

import pytest
from django.core.cache.backends.filebased import FileBasedCache

from django_pgqueue.models import Job
from tests.support.app.models import Mark
from tests.support.helpers import make_due, wait_until
from tests.support.jobs import new_job
from tests.support.projects.packages import programs_with
from tests.support.repository.documents import DOCS, ROOT, blocks
from tests.support.workers.processes import wait_for_mark, wait_for_status

pytestmark = [pytest.mark.package, pytest.mark.django_db(transaction=True)]

SETTINGS = """
from tests.settings import *

INSTALLED_APPS += ["advice"]
CACHES = {"default": {"BACKEND": "django.core.cache.backends.filebased.FileBasedCache", "LOCATION": env("FOLDER")}}
"""
# What the page leaves to the reader. Both functions stall the first time.
GIVEN = """
import os, time
import openpyxl, pandas, pandas.io.formats.excel
from tests.support.app.models import Mark

def path_of(name):
    return f"{os.environ['FOLDER']}/{name}.xlsx"

def build(name):
    stalls = Mark.objects.get_or_create(note="stalled")[1]
    while stalls:
        time.sleep(0.01)
    return pandas.DataFrame({"name": [name]})

def synchronize(account_id):
    if Mark.objects.get_or_create(note="stalled")[1]:
        time.sleep(600)
    Mark.objects.create(note="synchronized")
"""
START = """
@task
def start(name, argument, options):
    globals()[name].using(**options).enqueue(argument)
"""


@pytest.fixture
def start_shop(tmp_path, start_worker):
    pages = "howto/timeouts.md", "reference/interruptions.md"
    examples = [each.text for page in pages for each in blocks(DOCS / page, "python") if each.file_name]
    (tmp_path / "advice").mkdir()
    (tmp_path / "advice/tasks.py").write_text("".join(examples) + START)
    for module in ("accounts", "reports"):
        (tmp_path / f"advice/{module}.py").write_text(GIVEN)
    (tmp_path / "advice_settings.py").write_text(SETTINGS)
    [packages] = programs_with("pandas", "openpyxl", "requests").parent.glob("lib/*/site-packages")
    return lambda: start_worker(
        "--grace=1",
        BACKOFF="0",
        DJANGO_SETTINGS_MODULE="advice_settings",
        FOLDER=str(tmp_path),
        PYTHONPATH=os.pathsep.join(map(str, [tmp_path, ROOT, packages])),
    )


def stalled_job(name, arguments):
    Job.objects.enqueue(new_job(task_path="advice.tasks.start", args=f'["{name}", {arguments}]'))
    wait_for_mark("stalled")
    return Job.objects.get(task_path__endswith=name)


def test_a_workbook_whose_writer_replaces_the_timeout_is_written_by_the_retry(start_shop, tmp_path):
    worker = start_shop()
    job = stalled_job("export_reports", '["a", "b"], {"timeout": 3}')

    wait_for_status(job.pk, "done")

    assert "Could not export a." in worker.log
    for name in "ab":
        with zipfile.ZipFile(tmp_path / f"{name}.xlsx") as workbook:
            assert "xl/worksheets/sheet1.xml" in workbook.namelist()


def test_a_concurrency_limit_is_freed_although_no_cleanup_ran(start_shop):
    worker = start_shop()
    job = stalled_job("sync_account", "1, {}")

    assert worker.stop() == 0
    start_shop()

    wait_for_status(job.pk, "done")
    assert Mark.objects.filter(note="synchronized").count() == 1


def test_a_job_waits_for_the_lock_that_its_earlier_attempt_left(start_shop, tmp_path):
    worker = start_shop()
    job = stalled_job("sync_account_with_lock", "1, {}")
    assert worker.stop() == 0
    start_shop()
    wait_until(Job.objects.filter(status="pending", snoozes=1).exists)

    with mock.patch("time.time", return_value=time.time() + 360):
        assert not FileBasedCache(tmp_path, {}).has_key("sync:1")  # This also deletes the expired entry.
    make_due(job.pk)

    wait_for_status(job.pk, "done")
    assert Mark.objects.filter(note="synchronized").count() == 1
