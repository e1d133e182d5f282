"""What Celery is told outside an attempt: that a process starts, and that a job has lost its worker."""

import logging
import os
from types import SimpleNamespace
from unittest.mock import ANY, Mock

import pytest
from celery import signals
from celery.concurrency.prefork import TaskPool
from celery.exceptions import TimeLimitExceeded, WorkerLostError
from celery.utils.dispatch import Signal
from celery.utils.log import task_logger
from django.db.models.functions import Now

from django_pgqueue.contrib.celery import conf, early_imports, jobs, lifecycle
from django_pgqueue.exceptions import ClaimExpired, Interrupted, TaskTimeout, WorkerCrashed
from django_pgqueue.models import Job
from tests.support.jobs import make_attempt

from .helpers import job_of, recording
from .project import tasks


@pytest.fixture
def process(app, monkeypatch):
    """Keep `start_process` from changing this process, and return the mock that receives those calls."""
    process = Mock()
    for name in ("atexit", "_state", "reporting"):
        monkeypatch.setattr(lifecycle, name, getattr(process, name))
    monkeypatch.setattr(app.loader, "init_worker_process", process.init_worker_process)
    monkeypatch.setattr(signals, "worker_process_init", process.worker_process_init)
    monkeypatch.setitem(app.steps, "worker", [process.Step])
    return process


def test_a_process_is_initialized_as_by_celerys_pool(app, process, caplog):
    node = jobs.node_name()

    lifecycle.start_process(backend="default", concurrency=1, queues=["celery"])

    assert process.mock_calls == [
        ("_state._set_task_join_will_block", (True,)),
        ("reporting.show_celerys_log",),
        ("init_worker_process",),
        ("Step", (SimpleNamespace(app=app, hostname=node),)),
        ("worker_process_init.send", {"sender": node}),
        (
            "atexit.register",
            (signals.worker_process_shutdown.send,),
            {"sender": node, "pid": os.getpid(), "exitcode": 0},
        ),
    ]
    assert ["--queue default" in message for message in caplog.messages] == [True]


def test_a_worker_of_another_backend_is_not_initialized(process):
    lifecycle.start_process(backend="reports", concurrency=1)

    assert process.mock_calls == []


def test_each_startup_signal_has_celerys_arguments(app, process):
    worker = SimpleNamespace(app=app, hostname=jobs.node_name(), concurrency=1, pool_cls=TaskPool)
    of_worker = {"sender": worker.hostname, "instance": worker, "conf": ANY}
    of_logs = {
        "sender": None,
        "loglevel": ANY,
        "logfile": None,
        "colorize": False,
        "format": app.conf.worker_log_format,
    }
    expected = {
        "celeryd_init": of_worker | {"options": {}},
        "worker_init": {"sender": worker},
        "setup_logging": of_logs,
        "after_setup_logger": of_logs | {"logger": logging.root},
        "after_setup_task_logger": of_logs | {"logger": task_logger, "format": app.conf.worker_task_log_format},
        "celeryd_after_setup": of_worker,
    }
    assert tuple(expected) == conf.STARTUP_SIGNALS

    for name, arguments in expected.items():
        app.conf.broker_transport_options = {"worker_signals": [name]}
        with recording(signal := getattr(signals, name)) as calls:
            lifecycle.start_process(backend="default", concurrency=1)

        assert calls == [{"signal": signal, **arguments}]


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("cause", "timeout", "error"),
    [
        *((each, None, WorkerLostError("lost")) for each in (ClaimExpired, Interrupted, WorkerCrashed)),
        (TaskTimeout, None, TimeLimitExceeded(60.5)),
        (TaskTimeout, 5.5, TimeLimitExceeded(5.5)),
        (ValueError, None, None),
    ],
)
def test_a_failure_that_the_tracer_has_missed_is_reported_once(app, cause, timeout, error):
    app.conf.task_time_limit = 60.5
    other, result = tasks.now.delay(), tasks.now.delay()
    job = job_of(result)
    Job.objects.update(status="failed", finished_at=Now(), attempts=1, last_error="lost", timeout=timeout)
    Job.objects.filter(pk=job.pk).update(claim_version=1, metadata=job.metadata | {jobs.STARTED: 1})
    make_attempt(job, error_class=f"{cause.__module__}.{cause.__name__}")
    task_result = conf.get_options().task_backend.get_result(job.result_id)

    with recording(signals.task_failure) as calls:
        for _ in range(2):
            lifecycle.report_unrecorded_failure(task_result=task_result)

    assert (repr(result.result), len(calls), other.state) == (repr(error), 1 if error else 0, "PENDING")


@pytest.fixture
def beat_entry(app):
    app.conf.beat_schedule = {"hourly": {"task": tasks.now.name, "schedule": 3_600}}


@pytest.mark.usefixtures("beat_entry")
def test_celery_beat_exits_if_workers_run_its_entries_too(app):
    with pytest.raises(SystemExit, match=r"would run twice\. Stop celery beat"):
        signals.beat_init.send(Mock(app=app))


@pytest.mark.usefixtures("beat_entry")
@pytest.mark.parametrize(
    ("changes", "options"),
    [
        ({"broker_url": "memory://"}, {}),
        ({"broker_transport_options": {"schedules": False}}, {}),
        ({"beat_schedule": {}}, {}),
        ({}, {"RUN_SCHEDULES": False}),
    ],
)
def test_celery_beat_starts_if_it_is_the_only_sender(app, settings, changes, options):
    app.conf.update(changes)
    default = settings.TASKS["default"]
    settings.TASKS = {"default": {**default, "OPTIONS": default.get("OPTIONS", {}) | options}}

    responses = signals.beat_init.send(Mock(app=app))

    assert (lifecycle.stop_redundant_beat, None) in responses


@pytest.mark.parametrize("name", ["on_after_configure", "on_after_finalize"])
def test_entries_and_receivers_that_preloading_would_miss_are_noticed(monkeypatch, name):
    app = Mock(conf=SimpleNamespace(beat_schedule={}), **{name: (signal := Signal(name=name))})
    monkeypatch.setattr(early_imports, "get_app", lambda: app)
    watch = early_imports.ImportWatch()
    signal.send(None)
    assert (watch.after_checks(), watch.after_tasks()) == ([], [])

    app.conf.beat_schedule["late"] = {}

    with recording(signal):
        assert "beat entries" in watch.after_checks()[0] and name in watch.after_tasks()[0]
