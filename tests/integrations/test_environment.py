"""A task sees what a management command sees, wherever it runs. The project is in environment_site/."""

import json
import shutil

import pytest
from django.db import connection

from django_pgqueue.models import Job
from tests.support.jobs import enqueue
from tests.support.projects.project import Project, server_environment
from tests.support.repository.documents import ROOT

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]

REPORTS = ("report", "report_atomically", "report_async")
MANAGE = ("python", "-W", "ignore::ImportWarning", "manage.py")

ADDS_TO_THE_SETTINGS = """
import settings
settings.INSTALLED_APPS.append("django.contrib.contenttypes")
settings.DATABASES["logs"] = dict(settings.DATABASES["default"])
"""
LOADS_THE_SETTINGS_FROM_A_FILE = """
import importlib.util, os, sys
spec = importlib.util.spec_from_file_location("site_config", "settings.py")
sys.modules["site_config"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules["site_config"])
os.environ["DJANGO_SETTINGS_MODULE"] = "site_config"
"""
TAKES_A_FILE_AND_CHANGES_THE_DIRECTORY = f"""
import os, pathlib, sys
{ADDS_TO_THE_SETTINGS}
settings.BRAND = pathlib.Path(sys.argv[2]).read_text()
del sys.argv[1:3]
os.chdir("run")
"""
CONFIGURES_THE_SETTINGS = """
import settings as values
from django.conf import settings
settings.configure(**{name: value for name, value in vars(values).items() if name.isupper()})
"""


@pytest.fixture
def site(tmp_path):
    directory = shutil.copytree(ROOT / "tests" / "integrations" / "environment_site", tmp_path / "site")
    return Project(directory, {**server_environment(), "DATABASE_NAME": connection.settings_dict["NAME"]})


def prepend_to_launcher(site, code):
    launcher = site.directory / "manage.py"
    launcher.write_text(code + launcher.read_text())


def enqueue_tasks(*names):
    return [enqueue(task_path=f"probe.tasks.{name}", args="[]", max_attempts=1) for name in names]


def returned(ids):
    jobs = Job.objects.filter(pk__in=ids).order_by("pk")
    assert [job.last_error for job in Job.objects.exclude(status="done")] == []
    return [job.return_value for job in jobs]


def report_of_a_command(site):
    return json.loads(site.run(*MANAGE, "probe"))


@pytest.mark.parametrize(
    "command",
    [
        "runworker --burst --concurrency 2",
        "runworker --burst --concurrency 1",
        "runworker --burst --concurrency 2 --preload",
        "runworker --burst --concurrency 2 --preload all",
        "probe --run-jobs",
    ],
)
def test_every_kind_of_slot_sees_the_same_also_after_a_job_changed_it(site, command):
    expected = report_of_a_command(site)
    before = enqueue_tasks(*REPORTS)
    enqueue_tasks(*["change", "change_async"] * 4)
    after = enqueue_tasks(*REPORTS * 4)

    site.run(*MANAGE, *command.split())

    assert (expected["script prefix"], expected["language"], expected["decimal"][0]) == ("/shop/", "de", "0.3333333")
    assert returned(before + after) == [expected] * 15
    receivers = [json.loads(line) for line in (site.directory / "receivers").read_text().splitlines()]
    assert [seen | {"session": expected["session"]} for seen in receivers] == [expected] * 23
    assert len((site.directory / "launches").read_text().split()) == 2, "a child ran manage.py"


def test_a_foreground_run_sees_the_same(site):
    ids = enqueue_tasks("report", "report_async")

    for job_id in ids:
        site.run(*MANAGE, "pgqueue", "run", str(job_id))

    assert returned(ids) == [report_of_a_command(site)] * 2


def test_the_working_directory_does_not_shadow_the_projects_modules(site, tmp_path):
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "settings.py").write_text("raise ImportError('the wrong settings')")
    manage = ("env", "-C", str(elsewhere), "python", str(site.directory / "manage.py"))
    ids = enqueue_tasks("report")

    log = site.run(*manage, "runworker", "--burst")

    assert "launcher" not in log
    assert returned(ids) == [json.loads(site.run(*manage, "probe"))]


def test_each_slot_keeps_one_cache_client_of_its_own(site):
    ids = enqueue_tasks(*["cache_client"] * 50)

    site.run(*MANAGE, "runworker", "--burst", "--concurrency", "3")

    clients, threads = map(set, zip(*returned(ids), strict=True))
    assert len(clients) == len(threads) == len(set(map(tuple, returned(ids)))) <= 3


@pytest.mark.parametrize(
    ("launcher", "flags"),
    [
        (ADDS_TO_THE_SETTINGS, []),
        (LOADS_THE_SETTINGS_FROM_A_FILE, ["--preload"]),
        (CONFIGURES_THE_SETTINGS, ["--concurrency", "1"]),
    ],
    ids=["adds", "loads", "configures"],
)
def test_children_run_a_launcher_that_prepares_the_settings(site, launcher, flags):
    prepend_to_launcher(site, launcher)
    ids = enqueue_tasks("report", "report")

    log = site.run(*MANAGE, "runworker", "--burst", "--max-jobs", "1", *flags)

    assert returned(ids) == [report_of_a_command(site)] * 2
    assert "through the project's launcher" in log
    assert "WARNING" not in log and "Traceback" not in log


def test_children_get_the_arguments_and_the_directory_that_the_launcher_has_changed(site):
    (site.directory / "run").mkdir()
    (site.directory / "brand.txt").write_text("acme")
    prepend_to_launcher(site, TAKES_A_FILE_AND_CHANGES_THE_DIRECTORY)
    ids = enqueue_tasks("report")

    site.run(*MANAGE, "-c", "brand.txt", "runworker", "--burst")

    assert returned(ids)[0]["settings"]["BRAND"] == "'acme'"


def test_a_script_is_not_run_again_and_the_difference_is_logged(site):
    script = f"{ADDS_TO_THE_SETTINGS}import django; django.setup()\n"
    script += "from django.core.management import call_command; print('script'); call_command('runworker', burst=True)"
    (site.directory / "script.py").write_text(script)

    log = site.run("env", "DJANGO_SETTINGS_MODULE=settings", "python", "script.py")

    assert log.splitlines().count("script") == 1
    assert "INSTALLED_APPS lacks django.contrib.contenttypes; DATABASES lacks logs" in log
