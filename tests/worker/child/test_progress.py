"""The control loop stores the progress that tasks report."""

import threading

import pytest

from django_pgqueue import Snooze
from django_pgqueue.models import Job
from django_pgqueue.worker.child import completion
from tests.support.app.context_tasks import act_async, act_atomic, act_sync, enqueue_action
from tests.support.app.models import Mark
from tests.support.helpers import PATIENCE_SECONDS, job_trigger, row, second_connection, sql, wait_until
from tests.support.workers.processes import take_over

pytestmark = pytest.mark.django_db(transaction=True)

# One mark for each row that gets a new value. The statement's timestamp tells the statements apart.
MARK_WRITES = f"""
IF NEW.progress IS DISTINCT FROM OLD.progress THEN
    INSERT INTO {Mark._meta.db_table} (note, made_by) VALUES (NEW.id, statement_timestamp());
END IF;
"""


@pytest.fixture
def driver(make_driver):
    driver = make_driver()
    driver.slots.start()
    yield driver
    driver.slots.stop()


@pytest.fixture
def short_interval(monkeypatch):
    monkeypatch.setattr(completion, "INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(completion, "BUSY_RETRY_SECONDS", 0.01)
    monkeypatch.setattr(completion, "BUSY_RETRY_SECONDS", 0.01)


class Reporter:
    """A running job that reports progress when the test tells it to."""

    def __init__(self, driver, kind=act_sync):
        self.context = None
        self._may_end = threading.Event()
        self.id = enqueue_action(self._run, kind)
        driver.wake()
        driver.run_until(lambda: self.context, "the task to start")

    def _run(self, context):
        self.context = context
        assert self._may_end.wait(PATIENCE_SECONDS)

    def end(self):
        self._may_end.set()

    @property
    def done(self):
        [stored] = row(self.id, "progress")
        return stored and stored["done"]

    @property
    def status(self):
        return row(self.id, "status")[0]


@pytest.fixture
def start(driver):
    started = []

    def start_one(kind=act_sync):
        started.append(Reporter(driver, kind))
        return started[-1]

    yield start_one
    for reporter in started:
        reporter.end()


@pytest.mark.system
def test_a_tight_loop_makes_few_writes_and_the_last_value_is_stored_whatever_the_outcome(driver):
    def count_and(error):
        def count(context):
            for done in range(1, 10_001):
                context.progress(done, 10_000, "rows")
            if error is not None:
                raise error

        return count

    with job_trigger(MARK_WRITES):
        statuses = {
            enqueue_action(count_and(error), kind): status
            for kind in (act_sync, act_async, act_atomic)
            for error, status in ((None, "done"), (ValueError(), "failed"), (Snooze(600), "pending"))
        }
        driver.run_until(lambda: not (driver.ids_in_flight or Job.objects.filter(claim_version=0).exists()))

    for job_id, status in statuses.items():
        assert row(job_id, "status", "progress") == (status, {"done": 10_000, "total": 10_000, "message": "rows"})
        assert Mark.objects.filter(note=job_id).count() < 20


@pytest.mark.usefixtures("short_interval")
@pytest.mark.parametrize("kind", [act_sync, act_async, act_atomic])
def test_a_value_is_visible_while_the_task_runs_even_if_no_other_follows(driver, start, kind):
    job = start(kind)

    for done in (1, 2):
        job.context.progress(done, 3)
        driver.run_until(lambda: job.done == done)  # noqa: B023

    assert job.status == "running"


def test_the_loop_wakes_for_a_value_that_came_too_soon_and_then_sleeps_again(driver, start):
    job = start()
    job.context.progress(1, 3)
    driver.run_until(lambda: driver.claimer.is_idle)
    assert driver.run_once() > completion.INTERVAL_SECONDS

    job.context.progress(2, 3)

    assert driver.run_once() <= completion.INTERVAL_SECONDS and job.done == 1
    driver.clock.now += completion.INTERVAL_SECONDS
    assert driver.run_once() > completion.INTERVAL_SECONDS and job.done == 2


def test_one_statement_stores_the_progress_of_all_jobs(driver, start):
    jobs = [start() for _ in range(3)]
    for job in jobs:
        job.context.progress(job.id, 10**9)

    with job_trigger(MARK_WRITES):
        driver.run_once()

    assert [job.done for job in jobs] == [job.id for job in jobs]
    assert len(set(Mark.objects.values_list("made_by"))) == 1


def test_a_lost_claim_writes_nothing(driver, start):
    job = start()
    take_over(job.id)

    job.context.progress(1, 3)
    driver.run_once()
    job.context.progress(2, 3)
    job.end()
    driver.run_until(lambda: not driver.ids_in_flight)

    assert (job.done, job.status) == (None, "running")


@pytest.mark.usefixtures("short_interval")
def test_a_locked_row_delays_nothing_else_and_loses_no_value(driver, start):
    finished, running, other = start(), start(), start()
    with second_connection() as holder:
        sql(holder, "BEGIN; SELECT FROM django_pgqueue_job WHERE id <> %s FOR UPDATE", [other.id])
        for job in (finished, running, other):
            job.context.progress(1, 2)
        finished.end()
        driver.run_until(lambda: other.done == 1 and driver.loop.outcomes.withheld)
        later = [start(), start()]  # one of them needs the finished job's slot
        for job in (other, *later):
            job.end()
        driver.run_until(lambda: driver.ids_in_flight == {finished.id, running.id})

    driver.run_until(lambda: (finished.status, running.done) == ("done", 1))

    assert finished.done == 1


@pytest.mark.usefixtures("short_interval")
def test_a_value_survives_a_lost_connection(driver, start):
    job = start()
    driver.end_connection()

    job.context.progress(1, 2)

    driver.run_until(lambda: driver.skip_pause() or job.done == 1)


@pytest.mark.parametrize("kind", [act_sync, act_atomic])
def test_progress_that_the_database_refuses_affects_neither_other_jobs_nor_the_outcome(driver, start, caplog, kind):
    refused, other = start(kind), start()
    with job_trigger("IF NEW.progress ->> 'message' = 'no' THEN RAISE 'refused'; END IF;"):
        refused.context.progress(1, 2, "no")
        other.context.progress(1, 2, "NUL \0 and \udcff")
        refused.end()
        other.end()
        driver.run_until(lambda: not driver.ids_in_flight)

    assert (refused.status, refused.done) == ("done", None)
    assert row(other.id, "progress")[0]["message"] == r"NUL \x00 and \udcff"
    assert f"Could not store the progress of job {refused.id}: refused" in caplog.text


def test_a_report_after_the_task_has_returned_is_ignored(driver, start):
    job = start()
    job.context.progress(1, 2)
    job.end()
    wait_until(lambda: driver.slots.finished)

    job.context.progress(2, 2)
    driver.run_until(lambda: job.status == "done")

    assert job.done == 1
