"""A project that is not set up yet is told which setting to change."""

import json

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.tasks.backends.immediate import ImmediateBackend

from django_pgqueue.models import Job, Schedule
from django_pgqueue.testing import run_jobs
from tests.support.app.tasks import nothing
from tests.support.projects.project import Project, server_environment

COMMANDS = ["runworker", "pgqueue_worker", "pgqueue_health", "pgqueue list"]
DJANGOS_TASKS = {"default": {"BACKEND": f"{ImmediateBackend.__module__}.ImmediateBackend"}}
OUR_TASKS = "TASKS = {'default': {'BACKEND': 'django_pgqueue.PgQueueBackend'}}"
ON_SQLITE = """
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
INSTALLED_APPS = ["django_pgqueue"]
"""


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("setting", [DJANGOS_TASKS, {}], ids=["default", "empty"])
def test_a_command_shows_the_missing_setting(settings, command, setting):
    settings.TASKS = setting

    with pytest.raises(CommandError) as raised:
        call_command(*command.split())

    assert OUR_TASKS in str(raised.value)


@pytest.mark.parametrize("call", [run_jobs, lambda: Schedule.for_task(nothing, name="hourly", every="1h")])
def test_a_function_that_needs_the_backend_shows_the_missing_setting(settings, call):
    settings.TASKS = DJANGOS_TASKS

    with pytest.raises((TypeError, ValueError)) as raised:
        call()

    assert OUR_TASKS in str(raised.value)


def test_a_project_with_the_backend_under_another_alias_is_told_to_choose_it(settings):
    settings.TASKS = DJANGOS_TASKS | {"jobs": {"BACKEND": "django_pgqueue.PgQueueBackend"}}

    with pytest.raises(CommandError, match=r"Choose one of these backends with --backend: jobs\.$"):
        call_command("runworker")


@pytest.mark.system
@pytest.mark.parametrize(
    "command", ["migrate", "runworker --skip-checks", "pgqueue list --skip-checks", "pgqueue_health --json"]
)
def test_a_project_on_sqlite_is_shown_the_engine(tmp_path, command):
    (tmp_path / "settings.py").write_text(ON_SQLITE + OUR_TASKS)
    project = Project(tmp_path, {"DJANGO_SETTINGS_MODULE": "settings"})

    output = project.run("bash", "-c", f"python -m django {command}; test $? = 1")

    assert "DATABASES['default']['ENGINE'] to 'django.db.backends.postgresql'" in output
    assert "Traceback" not in output
    assert "--json" not in command or json.loads(output)["checks"][0]["name"] == "database"


@pytest.mark.parametrize("command", ["runworker", "pgqueue_worker", "pgqueue_health"])
def test_help_lists_the_commands_own_flags_before_djangos(capsys, command):
    with pytest.raises(SystemExit):
        call_command(command, "--help")

    usage, _, options = capsys.readouterr().out.partition("options:")
    for text in (usage, options):
        assert text.index("--queue") < text.index("--version")


@pytest.mark.system
@pytest.mark.django_db(transaction=True)
def test_a_project_on_sqlite_runs_jobs_in_a_separate_postgresql(tmp_path):
    jobs = {"ENGINE": "django.db.backends.postgresql", "NAME": connection.settings_dict["NAME"]}
    (tmp_path / "settings.py").write_text(
        f"{ON_SQLITE}{OUR_TASKS}\nDATABASES['jobs'] = {jobs}\nTASKS['default']['OPTIONS'] = {{'DATABASE': 'jobs'}}\n"
        "INSTALLED_APPS += ['shop']"
    )
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text("from django_pgqueue import task\n@task\ndef ping(): pass")
    project = Project(tmp_path, {"DJANGO_SETTINGS_MODULE": "settings", **server_environment()})

    project.run("python", "-m", "django", "pgqueue", "enqueue", "shop.tasks.ping")
    project.run("python", "-m", "django", "runworker", "--burst")

    assert Job.objects.get().status == "done"
