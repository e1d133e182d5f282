"""With two backends, each command sees and changes only the chosen one, unless it is meant for the whole database."""

from contextlib import suppress
from io import StringIO

import pytest
from django.core.management import CommandError, call_command, get_commands, load_command_class
from django.db import connections

from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.management.subcommands import paused_tasks as pause_task
from django_pgqueue.management.subcommands.actions import JOB_ACTIONS
from django_pgqueue.models import Effect, Job, Pause, Schedule, TaskPause, Worker
from tests.support.app.tasks import add
from tests.support.database.rows import HOUR, from_now
from tests.support.features.monitoring import make_worker
from tests.support.features.schedules import make_schedule
from tests.support.helpers import backend
from tests.support.jobs import make_job

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

ALIASES = ("default", "second")
EXTRA = {"edit": "--set a=5", "edit-waiting": "--set a=5", "move": "--to-priority 5", "reschedule": "--to 2h"}


def job_action(name):
    status = JOB_ACTIONS[name].from_statuses[0]
    return [
        f"{selection} {EXTRA.get(name, '')}" for selection in ("--all", f"{{default[{status}]}} {{second[{status}]}}")
    ]


# Each command's calls. A new command fails until it is listed. Names and IDs are those of both backends' rows.
CHANGES = {
    **{name: job_action(name) for name in JOB_ACTIONS},
    "pause": ["shared"],
    "pause-task": [f"{add.module_path} --by bob"],
    "pgqueue_worker": ["--burst"],
    "prepare-staging": ["--noinput"],
    "prune": ["--older-than 0"],
    "resume": ["shared --everybody"],
    "resume-task": [f"{add.module_path} --everybody"],
    "run": ["{default[pending]} ; {second[pending]}"],
    "runworker": ["--burst"],
    "schedules": ["--off shared", "--run shared"],
    "workers": ["--drain of-default ; --drain of-second"],
}
REPORTS = {
    **{
        name: [""]
        for name in ("doctor", "effects", "limit", "list", "pause", "pgqueue_health", "schedules", "stats", "workers")
    },
    **{name: ["{default[pending]} ; {second[pending]}"] for name in ("show", "stack")},
}
WHOLE_DATABASE = {"doctor", "effects", "limit", "pause-task", "prepare-staging", "resume-task", "stats"}
COMMANDS = {name for name, app in get_commands().items() if app == "django_pgqueue"} - {"pgqueue"}


def test_every_command_is_listed():
    parser = load_command_class("django_pgqueue", "pgqueue").create_parser("manage.py", "pgqueue")
    [subcommands] = [action.choices for action in parser._actions if isinstance(action.choices, dict)]

    assert {*CHANGES, *REPORTS, "enqueue"} == {*COMMANDS, *subcommands}


def populate(alias, database):
    """Create rows whose text names the backend, and return the IDs of its jobs by status."""
    name = f"of-{alias}"
    job = {"using": database, "backend": alias, "queue_name": name, "args": [1, 2]}
    make_job(**job)
    statuses = ("pending", "blocked", "held", "done", "failed")
    jobs = {status: make_job(status, available_at=from_now(HOUR), **job).pk for status in statuses}
    paused_queues.pause(connections[database], alias, "shared", name)
    paused_tasks.pause(connections[database], add.module_path, "alice")
    Effect.objects.using(database).create(key=name, status="unknown", token="token")
    make_worker(name, using=database, backend=alias)
    for each in ("shared", name):
        make_schedule(using=database, backend=alias, name=each, queue_name=name)
    return jobs


def rows_of(alias, database):
    own = [model.objects.using(database).filter(backend=alias) for model in (Job, Pause, Schedule, Worker)]
    return {rows.model: list(rows.order_by("pk").values()) for rows in (*own, TaskPause.objects.using(database))}


def changed_models(before, after):
    return {model for model in before if before[model] != after[model]}


@pytest.mark.system
@pytest.mark.parametrize("second_database", ["default", "other"])
@pytest.mark.parametrize(
    ("name", "calls", "changes"),
    [(name, each, table is CHANGES) for table in (CHANGES, REPORTS) for name in table for each in table[name]],
)
def test_a_command_stays_within_its_scope(settings, monkeypatch, second_database, name, calls, changes):
    databases = {"default": "default", "second": second_database}
    settings.TASKS = {
        "default": backend("default", "of-default"),
        "second": backend("shared", "of-second", DATABASE=second_database),
    }
    monkeypatch.setattr(pause_task, "ACKNOWLEDGE_SECONDS", 0)
    monkeypatch.setattr(Job, "stack", lambda job: job.queue_name)
    ids = {alias: populate(alias, databases[alias]) for alias in ALIASES}
    for alias in ALIASES if name == "limit" else ():
        call_command("pgqueue", "limit", f"limit:of-{alias}", "--max-running=1", "--backend", alias)
    before = {alias: rows_of(alias, databases[alias]) for alias in ALIASES}

    output = StringIO()
    for call in calls.format(**ids).split(";"):
        command = [name] if name in COMMANDS else ["pgqueue", name]
        with suppress(CommandError, SystemExit):
            call_command(*command, *call.split(), "--backend", "second", stdout=output, stderr=StringIO())

    if changes:
        changed = {alias: changed_models(before[alias], rows_of(alias, databases[alias])) for alias in ALIASES}
        assert changed["default"] in (set(), changed["second"])
        reached = {alias for alias in ALIASES if changed[alias]}
    else:
        reached = {alias for alias in ALIASES if f"of-{alias}" in output.getvalue()}
    assert reached == ({*ALIASES} if name in WHOLE_DATABASE and second_database == "default" else {"second"})


def test_enqueue_uses_the_tasks_own_backend_and_says_so(settings, pgqueue):
    settings.TASKS = {alias: backend(alias) for alias in ALIASES}

    pgqueue("enqueue", add.module_path, "--args", "[1, 2]", "--backend", "second")

    assert Job.objects.get().backend == "default" and "--backend doesn't apply" in pgqueue.errors
