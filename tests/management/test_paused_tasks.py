"""Naming the task to pause, and seeing the pause everywhere."""

import json
from itertools import count
from pathlib import PurePath
from types import SimpleNamespace

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.core.management import CommandError, call_command
from django.db import connection, connections

from django_pgqueue.core.outcomes import Postponed
from django_pgqueue.db.controls import paused_tasks
from django_pgqueue.management.subcommands import paused_tasks as subcommand
from django_pgqueue.models import Job, Pause, TaskPause, Worker
from django_pgqueue.monitoring.prometheus import StatsCollector
from django_pgqueue.monitoring.wait_reasons import task_pause
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, OVERVIEW, messages_of, page_of, run_action, text_of
from tests.support.app.paused_tasks import harmful
from tests.support.database.roles import worker_role as worker_role
from tests.support.database.rows import ago, locked
from tests.support.features.monitoring import append, problems, register_fake_worker
from tests.support.helpers import backend, claim_one, run_sql
from tests.support.jobs import enqueue, make_job, new_job

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

PATH = harmful.module_path
FORMER = PATH.replace("harmful", "former_name")
OTHER = "another.task"


def paused_paths():
    return [pause.task_path for pause in paused_tasks.pauses(connection)]


@pytest.mark.parametrize("name", [PATH, FORMER, "harmful", " harmful "])
def test_a_task_is_named_by_its_path_its_name_or_a_former_path(pgqueue, name):
    assert "0 of its jobs are still running" in pgqueue("pause-task", name, "--for", "2h")
    assert paused_paths() == [PATH]

    assert "No task is paused." in pgqueue("resume-task", name)


@pytest.mark.parametrize("subcommand", ["pause-task", "resume-task"])
def test_a_misspelt_name_gets_a_suggestion(pgqueue, subcommand):
    with pytest.raises(CommandError, match=f"Unknown task 'harmfull'. Did you mean '{PATH}'"):
        pgqueue(subcommand, "harmfull")


def test_a_task_that_only_workers_have_can_be_paused_and_a_removed_one_resumed(pgqueue):
    enqueue(task_path="elsewhere.tasks.convert")
    pgqueue("pause-task", "elsewhere.tasks.convert")
    Job.objects.all().delete()

    pgqueue("resume-task", "convert")

    assert paused_paths() == []


@pytest.mark.parametrize("name", ["harmful", "former_name"])
def test_a_pause_from_before_a_rename_is_resumed_by_either_name(pgqueue, name):
    paused_tasks.pause(connection, FORMER, "alice")

    with pytest.raises(CommandError, match=r"paused by alice.*--everybody"):
        pgqueue("resume-task", name, "--by", "bob")
    pgqueue("resume-task", name, "--everybody")

    assert paused_paths() == []


@pytest.mark.parametrize("paused", [PATH, FORMER])
@pytest.mark.parametrize("name", [PATH, FORMER, "harmful"])
def test_resuming_leaves_other_tasks_paused(pgqueue, paused, name):
    for path in (paused, OTHER):
        paused_tasks.pause(connection, path, "alice")

    pgqueue("resume-task", name, "--everybody")
    with pytest.raises(CommandError, match="has not paused") as refusal:
        pgqueue("resume-task", name, "--everybody")

    assert paused_paths() == [OTHER]
    assert OTHER not in str(refusal.value)


@pytest.mark.parametrize("subcommand", ["pause-task", "resume-task"])
def test_an_ambiguous_name_is_refused(pgqueue, subcommand):
    paths = ["audio.tasks.transcode", "video.tasks.transcode"]
    for path in paths:
        enqueue(task_path=path)
        pgqueue("pause-task", path)

    with pytest.raises(CommandError, match=f"Specify one of: {', '.join(paths)}"):
        pgqueue(subcommand, "transcode")

    assert sorted(paused_paths()) == paths


def test_only_the_jobs_that_keep_running_are_counted(pgqueue, monkeypatch):
    make_job("running", task_path=FORMER), make_job("running"), make_job("done", task_path=PATH)
    passing = Job.objects.filter(pk=make_job("running", task_path=PATH).pk)
    clock = SimpleNamespace(monotonic=count().__next__, sleep=lambda seconds: passing.cancel())
    monkeypatch.setattr("django_pgqueue.models.pauses.time", clock)

    output = pgqueue("pause-task", "harmful", "--note", "wrong prices")

    assert "1 of its jobs is still running" in output and "wrong prices" in output


def test_each_task_needs_its_own_acknowledgement(pgqueue, admin):
    register_fake_worker("host-a")
    paused_tasks.pause(connection, OTHER, "alice")
    paused_tasks.acknowledge(connection, paused_tasks.pauses(connection)[0], "host-a")
    paused_tasks.pause(connection, PATH, "alice")

    listed = {each["task_path"]: each["unacknowledged_by"] for each in json.loads(pgqueue("pause-task", "--json"))}
    shown = admin.get(f"{LIST}tasks/").context["paused_tasks"]

    assert listed == {PATH: ["host-a"], OTHER: []}
    assert [path for path, sentences in shown.items() if "host-a" in sentences[-1]] == [PATH]


@pytest.mark.parametrize(("pause_age", "worker_age", "count"), [(600, 600, 1), (-600, 600, 0), (600, -600, 0)])
def test_a_worker_has_time_to_acknowledge(pause_age, worker_age, count):
    """A negative age is new however slowly the test runs."""
    register_fake_worker()
    paused_tasks.pause(connection, PATH, "alice")
    TaskPause.objects.update(paused_at=ago(pause_age))
    Worker.objects.update(started_at=ago(worker_age))

    assert len(problems("ignored_pause")) == count


@pytest.mark.django_db(databases=["default", "other"])
def test_a_pause_explains_only_the_waiting_jobs_of_its_database():
    paused_tasks.pause(connections["other"], PATH, "alice")

    assert task_pause(make_job("pending", using="other", task_path=PATH))
    assert not task_pause(make_job("held", using="other", task_path=PATH))
    assert not task_pause(make_job("pending", task_path=PATH))


def test_resuming_again_succeeds_while_it_finds_jobs(pgqueue):
    job_id = enqueue(task_path=PATH)
    pgqueue("pause-task", PATH)
    Job.objects.settle([Postponed(claim_one().claim, task_path=PATH)])

    with locked(job_id):
        assert "0 postponed job(s) are due again." in pgqueue("resume-task", PATH)
    assert "1 postponed job(s) are due again." in pgqueue("resume-task", PATH)
    with pytest.raises(CommandError, match="has not paused"):
        pgqueue("resume-task", PATH)


def test_a_worker_that_does_not_acknowledge_is_named(pgqueue, monkeypatch):
    monkeypatch.setattr(subcommand, "ACKNOWLEDGE_SECONDS", 0)
    for name in ("old", "current", "cron"):
        register_fake_worker(name)
    Worker.objects.filter(name__contains="cron").update(run_interval=300, stopped_at=ago(1))
    pgqueue("pause-task", "harmful")
    paused_tasks.acknowledge(connection, paused_tasks.pauses(connection)[0], "current")

    assert "may still start it: old." in pgqueue("pause-task")
    assert problems("ignored_pause") == []
    TaskPause.objects.update(paused_at=ago(60))
    Worker.objects.update(started_at=ago(60))
    assert "has not been acknowledged by" in pgqueue("doctor", code=1)


def test_pausing_a_queue_with_the_name_of_a_task_names_the_other_command(pgqueue, settings):
    settings.TASKS = {"default": backend()}

    pgqueue("pause", "reports")
    assert pgqueue.errors == ""
    pgqueue("pause", "harmful")
    assert f"pgqueue pause-task {PATH}" in pgqueue.errors


@pytest.mark.parametrize("is_declared", [True, False])
def test_a_real_queue_may_have_the_name_of_a_task(pgqueue, settings, is_declared):
    settings.TASKS = {"default": backend("default", "harmful") if is_declared else backend()}
    if not is_declared:
        enqueue(queue_name="harmful")

    pgqueue("pause", "harmful")

    assert pgqueue.errors == ""


def test_a_pause_appears_everywhere_but_not_as_a_queue(pgqueue, admin):
    job = make_job(task_path=FORMER)
    append(task_path=PATH, done=1)

    admin.post(f"{LIST}tasks/pause/", {"task": "harmful", "duration": "2h", "note": "<b>{prices}"})

    for page in (OVERVIEW, LIST, f"{LIST}tasks/", page_of(job)):
        assert "(&lt;b&gt;{prices}). The pause ends on" in text_of(admin.get(page)), page
    assert f"resume-task {PATH}" in pgqueue("doctor", code=None)
    assert "Waiting for its task to be resumed." in pgqueue("show", job.pk)
    samples = [sample for metric in StatsCollector().collect() if "paused" in metric.name for sample in metric.samples]
    assert [sample[:3] for sample in samples if sample.value] == [
        ("pgqueue_task_paused", {"task": PATH}, 1),
    ]
    assert pgqueue("pause") == "No queue is paused.\n"


@pytest.mark.parametrize("data", [{"task": "harmfull"}, {"task": "harmful", "duration": "soon"}, {"task": "\0"}])
def test_the_admin_refuses_bad_input(admin, data):
    assert admin.post(f"{LIST}tasks/pause/", data).context["form"].errors
    assert paused_paths() == []


def test_a_link_fills_in_the_task_and_the_history_names_it(admin):
    submit_form(admin.get(f"{LIST}tasks/pause/", {"task": PATH}))
    assert paused_paths() == [PATH]
    admin.post(f"{LIST}tasks/resume/", {"task": PATH})

    entries = LogEntry.objects.filter(object_repr__contains=PATH).order_by("pk")
    assert [each.change_message for each in entries] == ["Paused.", "Resumed."]


def test_the_admin_resumes_only_a_paused_task_that_is_posted(admin):
    url = f"{LIST}tasks/resume/"
    for path in (PATH, OTHER):
        paused_tasks.pause(connection, path, "alice")

    assert admin.get(url, {"task": OTHER}, follow=True).status_code == 200
    replies = [messages_of(admin.post(url, {"task": PATH}, follow=True))[0][1] for _ in range(2)]

    assert replies == ["The task was resumed.", "This task is not paused."]
    assert paused_paths() == [OTHER]


@pytest.mark.parametrize("view", ["pause", "resume"])
def test_the_admin_requires_the_permission_to_view_jobs(client, view):
    user = User.objects.create_user("staff", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename="pause_queue"))
    client.force_login(user)

    assert client.post(f"{LIST}tasks/{view}/", {"task": PATH}).status_code == 403


def test_a_role_without_the_grant_is_not_told_that_no_task_is_paused(pgqueue, worker_role):
    run_sql(f"REVOKE ALL ON django_pgqueue_taskpause FROM {worker_role.name}; SET ROLE {worker_role.name}")
    try:
        with pytest.raises(CommandError, match="django_pgqueue_taskpause"):
            pgqueue("pause-task")
    finally:
        run_sql("RESET ROLE")


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("pause-task --for 2h", "Specify the task"),
        ("pause-task --note why", "Specify the task"),
        ("pause-task harmful --for 0", "more than 0"),
        *((f"resume {name}", "use resume-task") for name in ("harmful", PATH)),
    ],
)
def test_a_call_that_would_do_nothing_is_refused(pgqueue, settings, call, message):
    settings.TASKS = {"default": backend()}
    pgqueue("pause-task", "harmful")

    with pytest.raises(CommandError, match=message):
        pgqueue(*call.split())


def test_the_summary_does_not_deny_the_backlog_of_a_paused_task():
    register_fake_worker()
    paused_tasks.pause(connection, PATH, "alice")

    assert [each.text for each in problems("all_well")] == ["No problems found, but the jobs of paused tasks wait."]


def test_the_health_check_lists_the_pause_in_its_columns(capsys):
    paused_tasks.pause(connection, PATH, "alice")

    with pytest.raises(SystemExit):  # There is no worker.
        call_command("pgqueue_health")

    output = capsys.readouterr().out
    assert "ok      database    The database" in output
    assert "ok      paused_task The task" in output


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_a_pause_names_a_backend_in_another_database_that_has_the_task(pgqueue, admin, settings):
    settings.TASKS = {"default": backend(), "far": backend(DATABASE="other")}
    pgqueue("pause-task", PATH, "--backend", "far")
    assert "doesn't reach the backend default" in pgqueue.errors
    pgqueue("resume-task", PATH, "--backend", "far")
    pgqueue("pause-task", PATH)
    assert pgqueue.errors == ""

    Job.objects.db_manager("other").enqueue(new_job(task_path=PATH, backend="far"))

    assert f"pause-task {PATH} --backend far" in text_of(admin.post(f"{LIST}tasks/pause/", {"task": PATH}, follow=True))
    pgqueue("pause-task", PATH, "--backend", "far")
    assert pgqueue.errors == ""


def test_a_username_need_not_be_a_string(admin, monkeypatch):
    monkeypatch.setattr(User, "get_username", lambda user: PurePath("+12025550123"))
    monkeypatch.setattr(User, "__str__", lambda user: "Ann")

    admin.post(f"{LIST}tasks/pause/", {"task": PATH})
    admin.post(f"{OVERVIEW}pause/add/", {"queue_name": "default"})
    run_action(admin, "hold", Job(pk=enqueue()))

    names = [TaskPause.objects.get().paused_by, Pause.objects.get().paused_by, Job.objects.get().history_entries[0].by]
    assert names == ["+12025550123"] * 3
