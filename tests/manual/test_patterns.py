"""Run the guides' workflows and tenant limit as written, on real workers, and kill these halfway."""

import os
from collections import Counter

import pytest

from django_pgqueue.models import Effect, Job
from tests.support.app.models import Mark
from tests.support.helpers import run_sql, wait_until
from tests.support.repository.documents import DOCS, ROOT, blocks
from tests.support.workers.processes import RECOVERING, barrier, expire_leases, wait_for_mark

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]


# What the pages leave to the reader. `pause` is where each pattern waits to be killed.
PROJECT = {
    "shop/__init__.py": "",
    "shop/provider.py": """
from django.db import connection
from tests.support.app.models import Mark

def pause():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock_shared(1)")

def record(note):
    Mark.objects.create(note=note)

def create_account(customer_id):
    record(f"account {customer_id}")
    return f"A{customer_id}"

def send_tips(account):
    pause()
    record(f"tips {account}")

def index_folder(folder):
    record(f"indexed {folder}")
    if folder == "/ab":
        pause()
    return [folder + "a", folder + "b"] if len(folder) < 4 else []

def publish_index(root):
    record(f"published {Mark.objects.filter(note__startswith='indexed').count()}")

def export(tenant_id, report_id):
    if tenant_id == "large":
        pause()
    record(f"exported {tenant_id}")
""",
    "shop/models.py": """
from django.db import models

class Approval(models.Model):
    answer = models.TextField()
    outcome = models.TextField()

    def save(self, **options):
        from .provider import pause, record

        super().save(**options)
        if self.outcome:
            record(f"approval {self.pk} {self.outcome}")
            pause()
""",
    "shop/tasks.py": """
from django.db import connection
from django_pgqueue import task
from . import approvals, exports, indexing, models, onboarding

@task
def start():
    with connection.schema_editor() as editor:
        editor.create_model(models.Approval)
    onboarding.onboard.enqueue(7)
    answered, _ = approvals.ask(), approvals.ask()
    approvals.receive_answer(answered.pk, "yes")
    approvals.receive_answer(answered.pk, "no")
    indexing.start("/")
    exports.export.enqueue_many([["large", number] for number in range(20)] + [["small", 0]])

@task
def finish():
    approvals.receive_answer(2, "too late")
""",
    "settings.py": """
import os, sys
from tests.settings import *

sys.path.insert(0, os.path.dirname(__file__))  # the example project has a shop too
INSTALLED_APPS += ["shop"]
""",
}


@pytest.fixture
def start_shop(tmp_path, start_worker):
    files = {
        each.file_name: each.text
        for page in ("patterns", "rate-limits", "sql")
        for each in blocks(DOCS / f"howto/{page}.md", "python")
        if each.file_name
    }
    (tmp_path / "shop").mkdir()
    for name in files.keys() | PROJECT.keys():
        (tmp_path / name).write_text(files.get(name, "") + PROJECT.get(name, ""), encoding="utf-8")
    (tmp_path / "settings.py").rename(tmp_path / "pattern_settings.py")
    workers = []

    def start():
        workers.append(
            start_worker(
                "--concurrency=12",
                PYTHONPATH=os.pathsep.join([str(tmp_path), str(ROOT)]),
                DJANGO_SETTINGS_MODULE="pattern_settings",
                **RECOVERING,
            )
        )
        return workers[-1].wait_ready()

    yield start
    for worker in workers:
        worker.kill_all()
    run_sql("DROP TABLE IF EXISTS shop_approval")


def jobs(name):
    return Job.objects.filter(task_path__endswith=f".{name}")


def count_paused():
    query = "SELECT count(*) FROM pg_locks JOIN pg_database ON oid = database WHERE datname = current_database()"
    return run_sql(f"{query} AND locktype = 'advisory' AND (classid, objid) = (0, 1) AND NOT granted")[0][0]


def test_every_pattern_survives_a_killed_worker(start_shop):
    with barrier(1):
        worker = start_shop()
        run_sql("SELECT pgqueue_enqueue('shop.tasks.start')")
        wait_until(jobs("onboard").filter(status="pending", snoozes=1, attempts=0).exists, "the sleep to free its slot")
        run_sql("SELECT pgqueue_enqueue('shop.ledger.forward_entry', '[3, 100]')")
        wait_for_mark("exported small")
        # Three days pass.
        Effect.objects.filter(key="onboard:7:pause").update(result=0)
        wait_until(jobs("onboard").run_now)
        wait_until(jobs("decide").filter(args=[2]).run_now)
        # One step, two decisions, one folder and four exports are under way.
        wait_until(lambda: count_paused() == 8, "every pattern to be halfway")
        assert jobs("export").filter(status="blocked").count() == 16
        worker.kill_all()
    expire_leases()

    worker = start_shop()
    wait_until(jobs("decide").filter(args=[1], attempts=0).run_now)
    wait_until(lambda: not Job.objects.exclude(status="done").exists(), "all jobs to succeed")
    run_sql("SELECT pgqueue_enqueue('shop.tasks.finish')")
    wait_until(jobs("finish").filter(status="done").exists, "the late answer")
    assert worker.stop() == 0

    notes = Counter(Mark.objects.values_list("note", flat=True))
    assert [notes.pop(note) for note in list(notes) if note.startswith("indexed")] == [1] * 15
    assert notes == {
        "account 7": 1,
        "tips A7": 1,
        "approval 1 yes": 1,
        "approval 2 timed out": 1,
        "published 15": 1,
        "exported small": 1,
        "exported large": 20,
    }
    assert run_sql("SELECT answer FROM shop_approval ORDER BY id") == [("yes",), ("",)]

    assert jobs("post_entry").get().lane == "order:account:3"
