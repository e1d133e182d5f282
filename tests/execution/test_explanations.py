"""A failure or a common mistake says where it happened, or what to do."""

import inspect
import re
from pathlib import Path

import pytest
from django.db import ProgrammingError
from django.db.backends.signals import connection_created

from django_pgqueue import Quota, Retry, Snooze, schedule, task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.core import locations
from django_pgqueue.db import reconnect
from django_pgqueue.execution import attempt
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import buggy_tasks, tasks
from tests.support.helpers import claim_one, enqueue, here, receiving

pytestmark = pytest.mark.django_db


def location_of(comment):
    before = Path(buggy_tasks.__file__).read_text().partition(f"# {comment}")[0]
    return f"(at {buggy_tasks.__file__}:{len(before.splitlines())})"


def run_raising(error):
    def action():
        raise error

    tasks.ACTS["action"] = action
    tasks.act.enqueue("action")
    run_jobs()
    return Job.objects.get()


@pytest.mark.parametrize("buggy", [buggy_tasks.parse_feed, buggy_tasks.parse_feeds], ids=["plain", "group"])
@pytest.mark.parametrize("is_installed", [False, True])
def test_a_retry_names_the_projects_line_and_not_the_librarys(buggy, is_installed, caplog, monkeypatch):
    if is_installed:
        monkeypatch.setattr(locations, "LIBRARY_ROOTS", ("/",))
    buggy.enqueue()

    run_jobs()

    [record] = [record for record in caplog.records if "will be retried" in record.message]
    assert record.message.endswith(location_of("the bug"))
    assert record.exc_info is None
    assert not hasattr(record, "retry_traceback")


def test_a_retry_for_outdated_arguments_names_the_definition(caplog):
    enqueue(task_path=buggy_tasks.log_in.module_path, args="[]", kwargs="{}", max_attempts=2)

    run_jobs()

    assert location_of("the definition") in caplog.text


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("variables", "count"), [([], 0), (["DEBUG"], 1), (["DEBUG", "LOGGING_OF_A_PROJECT"], 0)], ids=str
)
def test_only_the_default_console_with_debug_shows_successes_and_retries_tracebacks(start_worker, variables, count):
    tasks.add.enqueue(1, 2)
    buggy_tasks.parse_feed.enqueue()

    worker = start_worker("--burst", **dict.fromkeys(variables, "1"))

    assert worker.wait() == 0
    assert location_of("the bug") in worker.log
    assert (worker.log.count(") done in "), worker.log.count("# the bug")) == (count, count)


@pytest.mark.django_db(transaction=True)
def test_the_default_timeout_stops_tasks_of_both_decorators_and_names_itself(start_worker):
    buggy_tasks.hang.enqueue()
    buggy_tasks.hang_async.enqueue()

    worker = start_worker("--burst", TIMEOUT="0.2")

    assert worker.wait() == 0
    assert list(Job.objects.values_list("timeout", "failed_attempts__outcome")) == [(None, "timeout")] * 2
    assert worker.log.count("timeout of 0.2 s. That is the backend's TIMEOUT") == 2
    assert location_of("the wait") in worker.log


def test_a_reason_in_place_of_a_retrys_delay_is_kept_with_the_remedy(caplog):
    job = run_raising(Retry("The feed is not ready"))

    assert (job.status, job.attempts) == ("pending", 1)
    assert "not 'The feed is not ready'. To give a reason, write Retry(reason=...)." in job.last_error
    assert job.last_error in caplog.text
    assert "backoff" not in caplog.text


def test_a_reason_in_place_of_a_snoozes_delay_is_logged_with_the_remedy(caplog):
    job = run_raising(Snooze("The feed is not ready"))

    assert (job.status, job.snoozes) == ("pending", 1)
    assert "Snooze(delay, reason=...)" in caplog.text


def test_an_unknown_task_suggests_a_restart(caplog):
    caplog.set_level("DEBUG", "django_pgqueue")
    enqueue(task_path="tests.support.app.tasks.written_just_now")

    attempted = attempt.run(claim_one(), None)
    attempt.log(attempted, attempted.outcome)

    assert "its module has no such task. If the task is new, restart the worker." in caplog.text


@pytest.fixture
def missing_table():
    with pytest.raises(ProgrammingError) as raised:
        here("SELECT FROM missing")
    return raised.value.__cause__


def test_a_missing_table_mentions_schemas_only_if_the_project_has_a_receiver(missing_table, monkeypatch):
    def receiver(**signal):
        pass

    monkeypatch.setattr(connection_created, "receivers", [])
    with receiving(connection_created, receiver):
        with_projects = reconnect.describe(missing_table)
        receiver.__module__ = "django.contrib.postgres.signals"
        with_djangos = reconnect.describe(missing_table)

    assert with_djangos.endswith("""(relation "missing" does not exist). Run 'manage.py migrate'.""")
    assert with_projects == with_djangos + reconnect.SCHEMA_HINT


def test_a_worker_that_keeps_waiting_for_tables_repeats_the_remedy(missing_table, monkeypatch, caplog):
    monkeypatch.setattr(reconnect, "FIRST_WARNING_SECONDS", 0)
    stall = reconnect.Stall("start")

    stall.failed(missing_table)
    stall.failed(missing_table)

    assert "Run 'manage.py migrate'" in caplog.text


def test_a_delay_without_debouncing_suggests_run_after():
    with pytest.raises(InvalidTask, match=r"write using\(run_after="):
        tasks.add.using(delay=60)


@pytest.mark.parametrize("decorated", [tasks.add, tasks.add.func], ids=["above task", "below task"])
def test_a_bare_schedule_decorator_is_refused_at_once(decorated):
    with pytest.raises(InvalidTask, match=r'@schedule\(every="1h"\) above @task'):
        schedule(decorated)


@pytest.mark.parametrize(("rate", "whole"), [("475.0/m", "475/m"), ("9.5 per day", "9/day"), ("0.3/s", "1/4s")])
def test_a_rate_with_a_decimal_point_suggests_one_that_is_no_faster(rate, whole):
    with pytest.raises(InvalidTask, match=f"whole number.*'{whole}'"):
        task(tasks.add.func, rate_limit=rate)
    with pytest.raises(ValueError, match=f"whole number.*'{whole}'"):
        Quota("api", rate)


def test_the_decorators_docstring_gives_each_option_with_its_default():
    described = dict(re.findall(r":param (\w+): (.*?)(?=\n:)", inspect.getdoc(task), re.DOTALL))

    assert ["function", *described] == list(inspect.signature(task).parameters)
    for name, default in task.__kwdefaults__.items():
        _description, stated = described[name].split("Default:")
        assert default in (None, ()) or str(default) in stated
