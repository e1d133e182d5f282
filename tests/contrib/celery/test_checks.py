"""System checks refuse what can't work, and doctor lists what behaves differently."""

import ast
import re
import tomllib
from contextlib import ExitStack
from importlib import import_module
from unittest import mock

import celery
import pytest
from celery import bootsteps, signals
from celery.worker.control import Panel
from django.core.checks import ERROR, run_checks
from django.db import connection

from django_pgqueue import schedules
from django_pgqueue.contrib.celery import beat
from django_pgqueue.contrib.celery.checks import TESTED_VERSION, check_settings
from django_pgqueue.contrib.celery.conf import ignored_broker_setting
from django_pgqueue.monitoring.doctor import examine, examine_sources
from tests.support.app.tasks import nothing
from tests.support.database.roles import worker_role as worker_role
from tests.support.helpers import backend, run_sql
from tests.support.jobs import enqueue
from tests.support.repository.documents import ROOT

from .helpers import TASKS, job_of, recording
from .project import tasks

BRIDGE = ROOT / "django_pgqueue" / "contrib" / "celery"


def test_a_working_project_has_no_messages():
    assert [message for message in run_checks() if message.id.startswith("django_pgqueue_celery")] == []


@pytest.mark.parametrize(
    ("changes", "code", "text"),
    [
        ({"broker_transport_options": {"backend": "dummy"}}, "E001", "TASKS['dummy']"),
        ({"broker_transport_options": {"schedules": "no"}}, "E001", "must be a bool"),
        ({"broker_transport_options": {"worker_signals": ["worker_ready"]}}, "E001", "celeryd_after_setup"),
        ({"broker_transport_options": {"worker_signals": None}}, "E001", "must be a list"),
        ({"broker_transport_options": {"backend": "missing"}}, "E001", "Celery tasks are stored by TASKS['missing']"),
        ({"broker_url": "memory://", "broker_transport": "pgqueue", "task_protocol": 1}, "E003", "task_protocol"),
        ({"task_routes": {"a.*": "feeds", "b.*": {"priority": 1}}}, "W003", ": feeds."),
        ({"beat_scheduler": "redbeat.RedBeatScheduler"}, "W009", "RedBeatScheduler"),
        ({"result_backend": "rpc://"}, "E002", "needs a message broker"),
        ({"result_backend": "pgqueue://"}, "E002", "only a broker"),
        ({"task_protocol": 1}, "E003", "task_protocol"),
        ({"accept_content": ["json", "pickle"]}, "W002", "can run code"),
        ({"accept_content": ["application/x-python-serialize"]}, "W002", "can run code"),
        ({"task_routes": ([("a.*", {"queue": "feeds"})], print)}, "W003", "feeds"),
        ({"beat_schedule": {"fast": {"task": "mail.send", "schedule": 0.1}}}, "W004", "'fast' does not run"),
    ],
)
def test_settings_that_cannot_work_are_reported(app, changes, code, text):
    app.conf.update(changes)

    [message] = check_settings()

    assert message.id == f"django_pgqueue_celery.{code}" and text in message.msg


@pytest.mark.parametrize(
    "path", ["nowhere.app", "tests.contrib.celery.project.app", "tests.contrib.celery.project.app.missing"]
)
def test_the_app_setting_must_name_an_app(settings, path):
    settings.PGQUEUE_CELERY_APP = path

    [message] = check_settings()

    assert message.is_serious() and path in message.msg


def test_a_version_outside_the_range_of_the_extra_is_reported(monkeypatch):
    major, minor = TESTED_VERSION
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert extras["celery"][0] == f"celery>={major}.{minor},<{major}.{minor + 1}"

    for other in (minor - 1, minor + 1):
        monkeypatch.setattr(celery, "version_info", (major, other, 0))
        assert [message.id for message in check_settings()] == ["django_pgqueue_celery.W001"]
    monkeypatch.setattr(celery, "version_info", (major, minor, 9))
    assert check_settings() == []


@pytest.mark.django_db
def test_doctor_lists_the_settings_and_tasks_that_behave_differently(app, monkeypatch, worker_command):
    class Probe(bootsteps.StartStopStep):
        pass

    def on_ready(**kwargs):
        pass

    app.conf.update(worker_max_tasks_per_child=10, broker_transport_options={"priority_steps": [0, 5]})
    app.conf.beat_schedule = {"old": {"task": "removed", "schedule": 60}}
    monkeypatch.setitem(app.steps, "worker", {Probe, *app.steps["worker"]})
    signals.worker_ready.connect(on_ready)

    found = [problem for problem in examine("default") if problem.kind.startswith("django_pgqueue_celery")]
    signals.worker_ready.disconnect(on_ready)

    assert re.findall(r"(\w+worker) --", " ".join(problem.remedy for problem in found)) == [worker_command] * 3
    assert sorted(problem.text for problem in found) == [
        "A Celery call of more than 1 MB is refused, or of about 750 kB if it has bytes or isn't JSON.",
        "Celery tasks with a higher priority run first, as on RabbitMQ. On Redis, 0 runs first.",
        f"Celery's signal worker_ready is never sent, but it has receivers in {__name__}.",
        f"For {TASKS}.limited, {TASKS}.send_code: rate_limit applies to all workers together, not to each.",
        f"For {TASKS}.reject, {TASKS}.wait_at_barrier_acks_late: with acks_late, a task whose process dies runs again, "
        "up to five times.",
        "The beat entry 'old' does not run. No Celery task is registered as 'removed'.",
        "These Celery bootsteps are never started: Probe.",
        "These Celery settings have no effect: worker_max_tasks_per_child.",
        f"{TASKS}.import_rows may call update_state() inside atomic(). The result backend is in the same database, so "
        "nobody sees that progress before the commit.",
    ]


def differences(code):
    from django_pgqueue.contrib.celery.doctor import list_differences

    return " ".join(each.msg for each in list_differences() if each.id.endswith(code))


@pytest.mark.parametrize("name", ["worker_max_tasks_per_child", "worker_max_memory_per_child"])
@pytest.mark.django_db
def test_doctor_advises_preloading_along_with_recycling(app, name):
    app.conf.update({name: 10})

    [problem] = [each for each in examine("default") if name in each.text]

    assert "--preload all" in problem.remedy


def test_doctor_names_each_setting_and_signal_without_effect(app):
    settings = {
        *("worker_concurrency", "worker_pool", "worker_autoscaler", "worker_prefetch_multiplier"),
        *("worker_max_tasks_per_child", "worker_max_memory_per_child", "worker_soft_shutdown_timeout"),
        *("worker_send_task_events", "task_send_sent_event", "worker_direct", "worker_state_db", "worker_consumer"),
        *("worker_log_format", "worker_task_log_format", "worker_redirect_stdouts_level"),
    }
    unsent = {
        *("worker_before_create_process", "worker_ready", "worker_shutting_down", "worker_shutdown"),
        *("heartbeat_sent", "task_rejected", "task_unknown", "beat_init"),
    }
    app.conf.update(dict.fromkeys(settings, 7))

    with ExitStack() as stack:
        for name in unsent:
            stack.enter_context(recording(getattr(signals, name)))

        assert set(re.findall(r"\w+_\w+", differences("I003"))) == settings
        assert set(re.findall(r"signal (\w+)", differences("W006"))) == unsent
        app.conf.broker_transport_options = {"schedules": False}
        assert set(re.findall(r"signal (\w+)", differences("W006"))) == unsent - {"beat_init"}


@pytest.mark.parametrize(
    ("changes", "attributes", "code", "text"),
    [
        ({"broker_url": "memory://"}, {}, "I001", "doesn't send tasks"),
        ({"task_always_eager": True}, {}, "I002", "create no jobs"),
        ({"broker_transport_options": {"queue_order_strategy": "priority"}}, {}, "W005", "On Redis"),
        ({"broker_transport_options": None}, {"priority": 3}, "W005", "On Redis"),
        ({}, {"retry_on_worker_lost": True}, "I004", "add: retry_on_worker_lost"),
        ({}, {"serializer": "yaml"}, "I004", "add: arguments that aren't JSON"),
        ({"accept_content": [f"a/pickle{number}" for number in range(12)]}, {}, "I007", "a/pickle7 and 2 more"),
        ({"beat_schedule": {"a": {"task": "mail.send", "schedule": 60, "options": {"queue": "x"}}}}, {}, "W004", "'a'"),
        ({"accept_content": None}, {"queue": "x"}, "E006", "isn't allowed"),
    ],
)
def test_doctor_reports_a_difference(app, monkeypatch, changes, attributes, code, text):
    app.conf.update(changes)
    for name, value in attributes.items():
        monkeypatch.setitem(vars(app.tasks[f"{TASKS}.add"]), name, value)

    assert text in differences(code)


@pytest.mark.parametrize("is_setting", [False, True])
@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({}, set()),
        ({"acks_on_failure": False}, {"acks_on_failure"}),
        ({"acks_on_timeout": False}, {"acks_on_timeout"}),
        ({"acks_on_failure_or_timeout": False}, {"acks_on_failure", "acks_on_timeout"}),
        ({"acks_on_failure_or_timeout": False, "acks_on_failure": True}, {"acks_on_timeout"}),
    ],
)
def test_doctor_names_the_acks_options_that_celerys_worker_would_follow(app, monkeypatch, options, named, is_setting):
    app.conf.update({f"task_{name}": value for name, value in options.items() if is_setting})
    unbound = dict.fromkeys(["acks_on_failure", "acks_on_timeout", "acks_on_failure_or_timeout"])
    own = type("Own", (celery.Task,), {"acks_late": True, **unbound, **({} if is_setting else options)})
    own.bind(app)
    monkeypatch.setitem(app.tasks, "own", own())

    assert set(re.findall(r"For own: [^.]*?(acks_on_\w+)", differences("I004"))) == named


@pytest.mark.parametrize("hook", ["__call__", "after_return", "on_failure", "on_success", "on_retry"])
def test_doctor_suspects_a_lock_until_the_project_has_chosen(app, monkeypatch, hook):
    own = type("Own", (app.Task,), {"apply_async": print, hook: print})
    own.bind(app)
    monkeypatch.setitem(app.tasks, "own", own())
    assert bool(differences("W010")) == (hook != "on_retry")

    app.conf.broker_transport_options = {"transactional": True}

    assert not differences("W010")


def test_doctor_names_bootsteps_that_create_something_or_belong_to_the_consumer(app, monkeypatch):
    class Creating(bootsteps.Step):
        def create(self, parent):
            pass

    monkeypatch.setitem(app.steps, "worker", {Creating})
    monkeypatch.setitem(app.steps, "consumer", {bootsteps.ConsumerStep})

    assert differences("W007").endswith(": ConsumerStep, Creating.")


@pytest.mark.parametrize("changes", [{"broker_url": "memory://"}, {"broker_transport_options": {"schedules": False}}])
def test_beat_entries_are_not_examined_while_celery_beat_runs_them(app, changes):
    app.conf.update(changes, beat_schedule={"fast": {"task": "mail.send", "schedule": 0.1}})

    assert (check_settings(), differences("W004"), examine_sources("default")) == ([], "", [])


def test_checking_only_the_tasks_reports_the_beat_entries_that_do_not_run(app):
    entry = {"task": f"{TASKS}.add", "args": [1, 2], "schedule": 60}
    others = {"fast": entry | {"schedule": 0.1}, "of another service": entry | {"task": "mail.send"}}
    app.conf.beat_schedule = {"fine": entry, "taken": entry, **others}
    beat.declare_schedules.cache_clear()
    try:
        with mock.patch.dict(schedules.declared, clear=True):
            schedules.schedule("@daily", name="taken")(nothing)

            assert [problem.text.split()[3] for problem in examine_sources("default")] == ["'taken'", "'fast'"]
            assert "'taken'" in differences("W004")
    finally:
        beat.declare_schedules.cache_clear()


@pytest.mark.parametrize("attributes", [{"queue": "email"}, {"acks_on_failure": False}, {"run": print}])
def test_doctor_is_silent_about_a_task_that_works_as_before(app, monkeypatch, attributes):
    for name, value in attributes.items():
        monkeypatch.setitem(vars(app.tasks[f"{TASKS}.add"]), name, value)

    assert f"{TASKS}.add" not in differences("")


def test_doctor_does_not_repeat_a_system_check(app):
    app.conf.update(accept_content=["json", "pickle"], beat_scheduler="redbeat.RedBeatScheduler")

    assert (len(check_settings()), differences("I007"), differences("W009")) == (2, "", "")


def test_doctor_reports_tasks_that_cannot_be_imported(monkeypatch):
    monkeypatch.setattr("django_pgqueue.contrib.celery.doctor.loaded_app", lambda: import_module("missing_tasks"))

    assert "missing_tasks" in differences("E004")


def test_progress_is_not_hidden_if_the_results_are_elsewhere(app, monkeypatch):
    assert differences("W011")

    monkeypatch.setattr(type(app.backend), "TaskModel", None)

    assert not differences("W011")


def test_a_declared_queue_must_be_allowed_even_without_a_route(app):
    app.amqp.queues.add("feeds")

    assert [each.msg for each in check_settings()] == ["Sending a Celery task to these queues will fail: feeds."]


def test_any_queue_is_allowed_if_the_backend_lists_none(app, settings):
    settings.TASKS = {"default": backend() | {"QUEUES": []}}

    assert check_settings() == []


@pytest.mark.parametrize(
    ("variable", "remedy"), [("CELERY_BROKER_URL", "environment variable CELERY_BROKER_URL"), ("", "namespace")]
)
def test_a_broker_setting_that_celery_ignores_is_reported(app, settings, monkeypatch, caplog, variable, remedy):
    from django_pgqueue.contrib.celery import doctor, lifecycle

    settings.CELERY_BROKER_URL = "pgqueue://"
    assert not [each for each in doctor.list_differences() if each.is_serious()]
    if variable:
        monkeypatch.setenv(variable, "memory://:hunter2@")
    else:
        app.conf.broker_url = "memory://:hunter2@"

    [message] = [each for each in doctor.list_differences() if each.is_serious()]
    lifecycle._warn_about_missed_calls(app, ())

    assert message.id.endswith("E007") and remedy in message.hint
    assert caplog.messages == [f"{message.msg} {message.hint}"] and "hunter2" not in caplog.text
    assert check_settings() == []  # commands still run, as they must while switching back


@pytest.mark.parametrize("variable", ["CELERY_BROKER_URL", "CELERY_BROKER_WRITE_URL"])
@pytest.mark.parametrize("setting", ["CELERY_BROKER_URL", "BROKER_URL"])
def test_another_broker_is_reported_only_if_a_setting_chooses_this_one(app, settings, monkeypatch, setting, variable):
    monkeypatch.setenv(variable, "memory://")
    assert ignored_broker_setting(app) is None

    setattr(settings, setting, "pgqueue://")

    problem, remedy = ignored_broker_setting(app)
    assert f"setting {setting} " in problem and variable in remedy


@pytest.mark.parametrize(("queues", "count"), [(["celery", "email"], 1), (["celery", "default"], 0), (["email"], 0)])
def test_celerys_name_of_the_default_queue_gets_a_warning(app, caplog, queues, count):
    from django_pgqueue.contrib.celery import lifecycle

    lifecycle._warn_about_missed_calls(app, queues)

    assert caplog.text.count("Use --queue default.") == count


def test_a_projects_own_pickle_serializer_is_left_to_doctor(app):
    from django_pgqueue.contrib.celery.doctor import list_differences

    app.conf.accept_content = ["json", "application/x-signed-pickle"]

    assert check_settings() == []
    assert [each.id[-4:] for each in list_differences() if "x-signed-pickle" in each.msg] == ["I007"]


def test_doctor_ranks_tasks_that_cannot_succeed_or_may_stay_locked(app, monkeypatch):
    from django_pgqueue.contrib.celery.doctor import list_differences

    def found(code):
        return [(each.level, each.msg) for each in list_differences() if each.id.endswith(code)]

    for task, name, value in [("add", "Strategy", "batches"), ("show", "serializer", "pickle"), ("now", "queue", "x")]:
        monkeypatch.setattr(app.tasks[f"{TASKS}.{task}"], name, value, raising=False)
    monkeypatch.setattr(tasks.Hooks, "apply_async", print, raising=False)
    monkeypatch.setitem(Panel.data, "refresh", found)

    assert [(level, text.partition(" can never succeed")[0]) for level, text in found("E006")] == [
        (ERROR, f"{TASKS}.{name}") for name in ("add", "now")
    ]
    assert f"{TASKS}.with_hooks may take a lock" in found("W010")[0][1]
    assert found("W012")[0][1].endswith(": refresh.")
    monkeypatch.setattr(tasks.Hooks, "pgqueue_transactional", True, raising=False)
    assert found("W010") == []


@pytest.mark.parametrize(("default", "code"), [("json", "I008"), ("pickle", "E006")])
def test_doctor_never_advises_accepting_pickle(app, monkeypatch, default, code):
    from django_pgqueue.contrib.celery.doctor import list_differences

    monkeypatch.setattr(app.tasks[f"{TASKS}.show"], "serializer", "pickle")
    app.conf.task_serializer = default

    [message] = [each for each in list_differences() if "'pickle' isn't accepted" in each.msg]

    assert (message.id[-4:], message.is_serious()) == (code, code == "E006")
    assert message.hint.startswith("Use JSON") and "accept_content" not in message.hint


def test_startup_signals_are_sent_if_the_project_chooses_them(app):
    from django_pgqueue.contrib.celery import doctor, lifecycle

    received = []

    def receive(sender, instance, conf, **kwargs):
        received.append(conf.timezone)

    def start():
        lifecycle._send_startup_signals(app, 1)
        return [each.hint for each in doctor.list_differences() if each.id.endswith("W006")]

    signals.celeryd_after_setup.connect(receive)
    [hint] = start()
    app.conf.broker_transport_options = {"worker_signals": ["celeryd_after_setup"]}
    later = start()
    signals.celeryd_after_setup.disconnect(receive)

    assert ("worker_signals" in hint, later, received) == (True, [], ["Europe/Berlin"])


@pytest.mark.parametrize("name", ["worker_shutting_down", "worker_shutdown"])
def test_doctor_names_the_signal_that_is_sent_at_shutdown(name):
    from django_pgqueue.contrib.celery import doctor

    with recording(getattr(signals, name)):
        [hint] = [each.hint for each in doctor.list_differences() if f"signal {name} " in each.msg]

    assert "use worker_process_shutdown" in hint


def imported_names(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and not node.level:
            yield from ((node.module, alias.name) for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from ((alias.name, "") for alias in node.names)


def test_the_contrib_apps_import_only_documented_names_of_the_core():
    pages = [*(ROOT / "docs" / "reference").glob("*.md"), ROOT / "docs" / "internals" / "task-sources.md"]
    reference = "".join(page.read_text() for page in pages)
    public = {
        "django_pgqueue",
        *(f"django_pgqueue.{name}" for name in ("compat", "exceptions", "models", "signals", "sources")),
    }
    used = {
        (module, name)
        for path in BRIDGE.parent.rglob("*.py")
        if path.parent.name != "migrations"
        for module, name in imported_names(path)
        if module.startswith("django_pgqueue") and not module.startswith("django_pgqueue.contrib")
        if module != "django_pgqueue.core.names"  # No other module may know the format of a worker's name.
    }

    assert len(used) > 10
    assert [each for each in used if each[0] not in public or not re.search(rf"[`.]{each[1]}\b", reference)] == []


def test_the_core_never_imports_celery_or_the_bridge():
    core = [path for path in BRIDGE.parent.parent.rglob("*.py") if BRIDGE.parent not in path.parents]

    assert [
        (path.name, module)
        for path in core
        if re.search("celery|billiard", path.read_text())
        for module, _ in imported_names(path)
        if module.partition(".")[0] in ("celery", "billiard") or "contrib.celery" in module
    ] == []


@pytest.mark.django_db(transaction=True)
def test_doctor_asks_for_the_documented_grant_which_suffices(app, worker_role, start_celery_worker):
    def findings():
        return [problem.text for problem in examine("default") if problem.kind.endswith("W013")]

    [grant] = re.findall(r"GRANT .*_celery_revocation TO", (ROOT / "docs/operations/security.md").read_text())
    run_sql("REVOKE ALL ON django_pgqueue_celery_revocation FROM pgqueue_test_worker")
    try:
        run_sql("SET ROLE pgqueue_test_worker")
        assert "lacks SELECT, INSERT, DELETE" in findings()[0]

        run_sql(f"RESET ROLE; {grant} pgqueue_test_worker; SET ROLE pgqueue_test_worker")
        assert findings() == []
        app.control.revoke("revoked")
    finally:
        run_sql("RESET ROLE")

    results = [tasks.note.apply_async([name], task_id=name) for name in ("revoked", "kept")]
    assert start_celery_worker("--burst", DATABASE_URL=worker_role.url).wait() == 0
    assert [job_of(each).status for each in results] == ["cancelled", "done"]


@pytest.mark.django_db
@pytest.mark.parametrize("reason", ["not installed", "bad settings", "no database", "other database", "other vendor"])
def test_the_grant_is_checked_only_where_it_applies(settings, monkeypatch, django_assert_num_queries, reason):
    from django_pgqueue.contrib.celery.doctor import check_grant

    databases = {"no database": None, "other database": ["other"]}.get(reason, ["default"])
    if reason == "not installed":
        settings.INSTALLED_APPS = [name for name in settings.INSTALLED_APPS if name != "django_pgqueue.contrib.celery"]
    elif reason == "bad settings":
        settings.PGQUEUE_CELERY_APP = "nowhere.app"
    elif reason == "other vendor":
        monkeypatch.setattr(connection, "vendor", "sqlite")

    with django_assert_num_queries(0):
        assert check_grant(databases) == []


def doctors_findings(code):
    return [problem.text for problem in examine("default") if problem.kind == f"django_pgqueue_celery.{code}"]


@pytest.mark.django_db
@pytest.mark.parametrize("setting", ["BROKER_TRANSPORT_OPTIONS", "CELERY_BROKER_TRANSPORT_OPTIONS"])
def test_doctor_names_the_options_that_the_app_has_overwritten(app, settings, setting):
    options = {"schedules": False, "transactional": True, "worker_signals": [], "visibility_timeout": 5}
    setattr(settings, setting, options)
    app.conf.broker_transport_options = {"visibility_timeout": 9}

    [text] = doctors_findings("W014")
    app.conf.broker_transport_options = {"schedules": False}

    assert setting in text and text.endswith(": schedules.")
    assert doctors_findings("W014") == []


@pytest.mark.django_db
def test_doctor_finds_priorities_that_only_calls_have(app):
    app.send_task("encode", priority=0)
    enqueue(priority=5)
    assert not doctors_findings("W005")

    app.send_task("encode", priority=9)
    assert doctors_findings("W005")

    app.conf.broker_transport_options = {"reverse_priority": False}
    assert not doctors_findings("W005")
