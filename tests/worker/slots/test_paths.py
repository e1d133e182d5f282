"""An attempt behaves the same on every path: as a sync task, and as an async task with or without a thread."""

import asyncio
import contextvars
import decimal
import logging
import threading
from typing import NamedTuple

import pytest
from asgiref.sync import sync_to_async
from django.core.cache import caches
from django.tasks.signals import task_started
from django.utils import translation

from django_pgqueue import Cancel, Fail, Retry, Snooze
from django_pgqueue.core.outcomes import Cancelled, Failed, Released, Retried, Snoozed, Succeeded
from django_pgqueue.exceptions import ClaimLost, Interrupted, TaskCancelled, TaskTimeout
from django_pgqueue.execution.atomic import LateCommit
from django_pgqueue.execution.connections.connection_limit import NoConnection
from django_pgqueue.execution.current import current
from django_pgqueue.worker.slots.stacks import format_job_stack
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import backend, receiving, run_sql, wait_for_sleeper
from tests.support.projects.tracing import project as project
from tests.support.workers.slots import ended, submit

pytestmark = pytest.mark.django_db(transaction=True)

variable = contextvars.ContextVar("variable", default="unset")


class Path(NamedTuple):
    """Submits jobs to a single slot. A job's *function* may not block, and its *sync_call* may."""

    slots: object
    task: object

    def submit(self, function=bool, sync_call=None):
        def act():
            return function() if sync_call is None else sync_call()

        async def act_async():
            return function() if sync_call is None else await sync_to_async(sync_call)()

        return submit(self.slots, act if self.task is tasks.act else act_async, self.task)

    def run(self, function=bool, sync_call=None):
        return ended(self.submit(function, sync_call))


@pytest.fixture(params=["sync", "thread", "loop", "shared"])
def path(request, make_slots, settings):
    if request.param == "thread":
        settings.TASKS = {"default": backend("default", MIDDLEWARE=["tests.support.app.option_tasks.pass_through"])}
    task = {"sync": tasks.act, "shared": tasks.act_sharing}.get(request.param, tasks.act_async)
    path = Path(make_slots(1, captured_log_lines=5), task)
    path.run()  # The first job starts in a thread, to import its task.
    return path


def raising(error):
    def function():
        raise error

    return function


def test_outcomes(path):
    class Falsy(Exception):
        def __bool__(self):
            return False

    expected = [
        (lambda: {"a": 1}, Succeeded),
        (lambda: float("nan"), Failed),
        (object, Failed),
        (raising(ValueError()), Retried),
        (raising(Falsy()), Retried),
        (raising(StopIteration()), Retried),
        (raising(GeneratorExit()), Retried),
        (raising(KeyboardInterrupt()), Retried),
        (raising(Retry()), Retried),
        (raising(Fail("no")), Failed),
        (raising(Cancel("no")), Cancelled),
        (raising(Snooze(5)), Snoozed),
        (raising(NoConnection("The database's fault.")), Released),
        (raising(LateCommit("The network's fault.")), Released),
    ]

    assert [type(path.run(function).outcome) for function, _ in expected] == [outcome for _, outcome in expected]
    assert not path.slots.is_suspect


def test_failure_has_the_tasks_traceback_and_log(path):
    def fail():
        logging.getLogger("tests.paths").warning("About to fail.")
        raise ValueError("no")

    for error in (path.run(fail).outcome.error, path.run(sync_call=fail).outcome.error):
        assert "in fail" in error.traceback and "django_pgqueue/" not in error.traceback
        assert error.log.endswith("tests.paths: About to fail.") and error.log.count("\n") == 0


def test_nothing_leaks_into_the_next_job(path):
    def look_and_change():
        seen = [variable.get(), translation.get_language(), decimal.getcontext().prec]
        variable.set("leaked")
        translation.activate("fr")
        decimal.getcontext().prec = 3
        return seen

    def look_and_change_session():
        query = "SELECT current_setting('statement_timeout'), set_config('statement_timeout', '77s', false)"
        return run_sql(query)[0][0]

    results = {path.run(look_and_change).outcome.result for _ in range(2)}
    results |= {path.run(sync_call=look_and_change).outcome.result for _ in range(2)}
    [result] = results
    assert "unset" in result and "28" in result and "fr" not in result
    assert '"77s"' not in {path.run(sync_call=look_and_change_session).outcome.result for _ in range(3)}


def test_jobs_of_a_slot_share_its_cache_clients(path):
    clients = []

    for _ in range(2):
        path.run(lambda: clients.append(caches["default"]))
        path.run(sync_call=lambda: clients.append(caches["default"]))

    assert len(set(map(id, clients))) == 1 and clients[0] is not caches["default"]


def test_transaction_left_open_fails_the_attempt(path):
    attempted = path.run(sync_call=lambda: run_sql("BEGIN") or Mark.objects.create(note="lost").pk)

    assert "not committed" in attempted.outcome.error.message
    assert path.run(sync_call=Mark.objects.count).outcome.result == "0"


@pytest.mark.parametrize(
    ("reason", "outcome"),
    [(TaskTimeout, Retried), (TaskCancelled, Released), (ClaimLost, Released), (Interrupted, Released)],
)
def test_interruption_cancels_the_statement_and_frees_the_slot(path, reason, outcome):
    job = path.submit(sync_call=lambda: run_sql("SELECT pg_sleep(600)"))
    wait_for_sleeper()
    stack = format_job_stack(job.row.id, path.slots.running())

    job.interrupt(reason)

    assert type(ended(job).outcome) is outcome
    assert stack.partition("\n")[0].endswith(f"in {path.task.name}")
    assert path.run(sync_call=Mark.objects.count).outcome.result == "0"


def test_sync_receiver_runs_outside_the_loop_and_prepares_the_job(path):
    threads = []

    def prepare(**kwargs):
        threads.append(threading.current_thread().name)
        translation.activate("de")
        run_sql("SET app.tenant = 'acme'")

    with receiving(task_started, prepare):
        language = path.run(translation.get_language).outcome.result
        tenant = path.run(sync_call=lambda: run_sql("SHOW app.tenant")[0][0]).outcome.result

    assert (language, tenant) == ('"de"', '"acme"')
    assert len(threads) == 2 and all(name.startswith("pgqueue-slot") for name in threads)


def test_async_receiver_is_awaited(path):
    prepared = []

    async def prepare(**kwargs):
        await asyncio.sleep(0)
        prepared.append(1)

    with receiving(task_started, prepare):
        assert path.run(prepared.__len__).outcome.result == "1"


def test_attempt_has_a_span_and_knows_its_job(path, project):
    def work():
        with project.tracer.start_as_current_span("inner"):
            raise ValueError(current.get().claim.job_id)

    for job in (path.submit(work), path.submit(sync_call=work)):
        assert ended(job).error.args == (job.row.id,)

    span = project.spans[f"run {path.task.module_path}"]
    assert project.spans["inner"].parent.span_id == span.context.span_id
    assert span.attributes["pgqueue.outcome"] == "retried"
