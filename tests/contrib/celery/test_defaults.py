"""A project that switches from Celery keeps its process for each task, and its app in every process and thread."""

import pytest
from django.core.management import call_command

from tests.support.projects.project import Project, write_celery_site

from .helpers import job_of, marks
from .project import tasks

SETTINGS = {"DJANGO_SETTINGS_MODULE": "tests.contrib.celery.project.settings"}


@pytest.mark.django_db(transaction=True)
def test_a_worker_runs_no_celery_task_until_its_concurrency_is_chosen(start_worker):
    result = tasks.note.delay("ran")

    refused = start_worker("--burst", **SETTINGS)

    assert refused.wait() == 2 and "--concurrency is required, because Celery tasks" in refused.log
    assert job_of(result).status == "pending"
    assert start_worker("--burst", "--concurrency", "4", **SETTINGS).wait() == 0
    assert marks(made_by="") == ["ran"]


@pytest.mark.django_db(transaction=True)
def test_a_worker_of_another_backend_has_the_usual_slots(start_worker, tmp_path):
    (tmp_path / "two_backends.py").write_text(
        "from tests.contrib.celery.project.settings import *\n"
        "TASKS['native'] = {'BACKEND': 'django_pgqueue.PgQueueBackend', 'QUEUES': ['native']}"
    )

    worker = start_worker(
        "--burst", "--backend", "native", DJANGO_SETTINGS_MODULE="two_backends", PYTHONPATH=str(tmp_path)
    )

    assert worker.wait() == 0 and "4 slot(s)" in worker.log


@pytest.mark.django_db(transaction=True)
def test_a_projects_tests_need_no_concurrency():
    tasks.note.delay("ran")

    call_command("runworker", "--burst")

    assert marks(made_by="") == ["ran"]


WEB_PROCESS = """
import django, threading
from celery import Celery, shared_task
{before}
django.setup()

@shared_task
def send(): pass

def view(): print(send.app.main, send.app.conf.broker_url)

thread = threading.Thread(target=view)
thread.start()
thread.join()
view()
"""
NAMED = "shop pgqueue://"


@pytest.mark.system
@pytest.mark.parametrize(
    ("before", "in_module", "expected"),
    [
        ("", "", NAMED),
        ("import shop.celery", "import django; django.setup()", NAMED),
        ("", "import django; django.setup()", NAMED),
        ("", "from celery import current_app; Base = current_app.Task", NAMED),
        ("Celery('own', broker='memory://', set_as_current=False).set_default()", "", "own memory://"),
    ],
    ids=["not imported", "imported first", "sets Django up", "uses the default app", "own default"],
)
def test_a_web_process_sends_shared_tasks_through_the_named_app(tmp_path, before, in_module, expected):
    write_celery_site(tmp_path, "unused")
    with (tmp_path / "settings.py").open("a") as file:
        file.write("PGQUEUE_CELERY_APP = 'shop.celery.app'")
    (tmp_path / "shop/celery.py").write_text(
        f"{in_module}\nfrom celery import Celery\napp = Celery('shop', broker='pgqueue://')"
    )
    project = Project(tmp_path, {"DJANGO_SETTINGS_MODULE": "settings"})

    output = project.run("python", "-c", WEB_PROCESS.format(before=before))

    assert output.splitlines() == [expected] * 2


USES_A_TASK_WHEN_READY = """
from celery import shared_task
from django.apps import AppConfig

@shared_task
def bill(): pass

class Billing(AppConfig):
    name = "billing"

    def ready(self):
        assert bill.name
"""


@pytest.mark.system
@pytest.mark.parametrize(
    "lines", ["django.setup()\napp = Celery('shop')", "app = Celery('shop')\ndjango.setup()"], ids=["before", "after"]
)
def test_the_apps_module_may_set_django_up_although_a_task_is_used_during_the_setup(tmp_path, lines):
    write_celery_site(tmp_path, "unused")
    with (tmp_path / "settings.py").open("a") as file:
        file.write("PGQUEUE_CELERY_APP = 'shop.celery.app'\nINSTALLED_APPS += ['billing']")
    (tmp_path / "billing").mkdir()
    (tmp_path / "billing/apps.py").write_text(USES_A_TASK_WHEN_READY)
    (tmp_path / "shop/celery.py").write_text(
        f"import django\nfrom celery import Celery\n{lines}\napp.conf.broker_url = 'pgqueue://'"
    )
    project = Project(tmp_path, {"DJANGO_SETTINGS_MODULE": "settings"})

    output = project.run("python", "-c", WEB_PROCESS.format(before=""))

    assert output.splitlines() == [NAMED] * 2
