"""A failure is logged as an error exactly once, whatever the project has done to Celery's loggers."""

import logging

import pytest
from celery.app import trace

from django_pgqueue.contrib.celery import reporting
from django_pgqueue.core.outcomes import Held
from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.execution import attempt
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from django_pgqueue.worker.child import task_signals
from tests.support.helpers import claim_one

from .helpers import job_of
from .project import tasks

pytestmark = pytest.mark.django_db


def errors(caplog):
    return [record.name for record in caplog.records if record.levelno >= logging.ERROR]


@pytest.mark.parametrize(("name", "value"), [("propagate", False), ("isEnabledFor", lambda level: False)])
def test_the_queue_logs_the_error_if_celerys_log_goes_nowhere(caplog, monkeypatch, name, value):
    monkeypatch.setitem(vars(trace.logger), name, value)
    tasks.fail.delay()

    run_jobs()

    assert errors(caplog) == ["django_pgqueue"]


@pytest.mark.parametrize(("path", "count"), [("celery:mail.send", 0), ("shop.tasks.send", 1)])
def test_only_the_timeout_of_a_celery_task_is_left_to_celery(caplog, path, count):
    reporting.logger.error("Failed.", exc_info=TaskTimeout("Too slow."), extra={"task_path": path})

    assert len(errors(caplog)) == count


@pytest.mark.parametrize("args", [(), (1,), (1, "shop.tasks.send"), {"a": 1, "b": 2}])
def test_djangos_records_about_other_tasks_stay_errors(args):
    record = logging.makeLogRecord({"levelno": logging.ERROR, "args": args})

    assert reporting._lower_framework_record(record) and record.levelno == logging.ERROR


def test_a_celery_job_that_an_effect_holds_stays_an_error(caplog):
    """Celery's tracer logs nothing for it, so this record is what reaches ADMINS."""
    tasks.total.delay([1])
    attempted = attempt.run(claim_one(), 0)

    task_signals._send(attempted, Held(attempted.job.claim, "unknown", "charge"))

    assert errors(caplog) == ["django.tasks"]


@pytest.mark.parametrize("has_handler", [True, False])
def test_celerys_log_goes_to_standard_error_unless_it_has_a_handler(monkeypatch, capsys, has_handler):
    logger = logging.getLogger("celery")
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "handlers", [logging.StreamHandler() if has_handler else logging.NullHandler()])

    reporting.show_celerys_log()
    logger.error("Failed.")

    assert capsys.readouterr().err.count("Failed.") == 1


def test_only_the_jobs_that_a_report_sends_are_reports_too():
    with reporting.running({reporting.REPORT: True}):
        follower = tasks.now.delay()
    tasks.now.delay()

    assert Job.objects.get(metadata__has_key=reporting.REPORT) == job_of(follower)


def test_a_log_handler_may_send_a_task_about_anything_but_a_report(capsys):
    class Sender(logging.Handler):
        def emit(self, record):
            tasks.note.delay(record.msg)

    def log(text, name, job_id):
        Sender().handle(logging.makeLogRecord({"msg": text, "name": name, "job_id": job_id}))

    log("no job", "django_pgqueue", "unknown")
    report = Job.objects.get()
    log("another job", "django_pgqueue", 0)
    log("another logger", "shop", report.pk)
    log("the report", "django_pgqueue", report.pk)

    assert [job.args for job in Job.objects.order_by("pk")] == [["no job"], ["another job"], ["another logger"]]
    assert "is dropped" in capsys.readouterr().err
