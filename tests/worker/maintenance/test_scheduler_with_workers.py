"""Schedules in real workers: busy ones, two releases side by side, and some that are killed."""

import os
import random
from contextlib import contextmanager
from datetime import datetime, timedelta
from signal import SIGKILL

import psycopg
import pytest

from django_pgqueue.models import Declaration, Job, Schedule
from tests.support.features.schedules import jobs
from tests.support.helpers import run_sql, wait_until
from tests.support.servers.postgres import servers
from tests.support.workers.processes import PipeControlledJob, trigger_barrier

pytestmark = pytest.mark.django_db(transaction=True)

RELEASE = """
from datetime import timedelta
from django_pgqueue import schedule, task

@schedule(every=timedelta(seconds=1), missed="all", overlap=True, args=["{release}"], tick_argument="moment")
@task(queue_name="email")
def report(release, *, moment): ...
"""


@pytest.fixture
def start_release(start_worker, tmp_path):
    """Start a worker of a project whose app *nightly* has these tasks."""

    def start(name, text, *flags, at_start="", **environment):
        package = tmp_path / name / "nightly"
        package.mkdir(parents=True, exist_ok=True)
        (package / "__init__.py").write_text(at_start)
        (package / "tasks.py").write_text(text)
        return start_worker(*flags, MORE_APPS="nightly", MORE_APPS_PATH=str(package.parent), **environment)

    return start


def tick_times(**conditions):
    """Return the sorted tick times of the jobs that match *conditions*."""
    return sorted(datetime.fromisoformat(job.kwargs["moment"]) for job in jobs().filter(**conditions))


def assert_each_second_once(found):
    assert found == [found[0] + timedelta(seconds=number) for number in range(len(found))]


def test_a_tick_is_served_while_every_slot_is_busy(start_release, tmp_path):
    start_release("only", RELEASE.format(release="only"), "--concurrency", "1")
    busy = PipeControlledJob(tmp_path)

    wait_until(lambda: Job.objects.filter(status="pending", args=["only"]).count() >= 3, "three ticks")

    busy.finish()
    assert_each_second_once(tick_times(args=["only"]))


def test_in_a_rolling_deploy_each_tick_runs_once_and_the_new_release_takes_over(start_release):
    old = start_release("old", RELEASE.format(release="old") + RELEASE.replace("report", "gone").format(release="gone"))
    wait_until(lambda: jobs().filter(args=["old"]).count() >= 2, "ticks of the old release")
    new = start_release("new", RELEASE.format(release="new"))
    wait_until(lambda: Declaration.objects.count() == 2, "the new release to declare its schedules")
    before = jobs().filter(args=["old"]).count()
    wait_until(lambda: jobs().filter(args=["old"]).count() >= before + 2, "the old release to go on")
    assert not jobs().filter(args=["new"]).exists()

    old.stop()
    wait_until(lambda: jobs().filter(args=["new"]).count() >= 2, "the new release to take over")
    new.stop()

    assert_each_second_once(tick_times(task_path="nightly.tasks.report"))
    assert Schedule.objects.get(name="nightly.tasks.gone").retired_at


def test_a_broken_module_is_reported_and_does_not_stop_the_worker(start_release):
    worker = start_release("broken", "import a_module_that_is_missing").wait_ready()

    worker.wait_for_log("The tasks of nightly cannot be imported, so their schedules do not run: ModuleNotFoundError")
    [declaration] = wait_until(lambda: list(Declaration.objects.all()), "what the others declare")
    assert not declaration.is_complete


@pytest.mark.guarantee("At most one job per scheduled run")
def test_a_worker_killed_before_commit_leaves_the_tick_to_others(start_release):
    with (
        trigger_barrier(4711) as lock,
        progress_trigger("WHILE pgqueue_test_is_held() LOOP PERFORM pg_sleep(0.01); END LOOP;"),
    ):
        for _ in range(2):
            start_release("both", RELEASE.format(release="both"))
        [(name,)] = wait_until(sessions_serving_a_tick, "a worker in its transaction")

        os.kill(int(name.split()[-1]), SIGKILL)
        assert not jobs().exists()
        lock.release()

        wait_until(lambda: jobs().count() >= 3, "the other worker to serve what was due")
    assert_each_second_once(tick_times())


WRONG_CLOCK = """
import random, time
right = time.time
time.time = lambda: right() + random.uniform(-600, 600)
"""


@pytest.mark.slow
def test_ten_minutes_of_ticks_are_served_once_each_despite_crashes(start_release):
    """Four workers have erratic clocks. Every so often, one of them or the database is killed."""
    with servers(1) as [server]:

        def start():
            text = RELEASE.format(release="any")
            worker = start_release("any", text, DATABASE_URL=server.url, TEST_DATABASE="postgres", at_start=WRONG_CLOCK)
            return worker.wait_ready()

        def query(statement):
            with psycopg.connect(server.url) as connection:
                return connection.execute(statement).fetchall()

        def made():
            return query("SELECT count(*) FROM django_pgqueue_job")[0][0]

        first = start()
        wait_until(lambda: made() > 0, "the first tick")
        first.stop()
        query("DELETE FROM django_pgqueue_job RETURNING id")
        query("UPDATE django_pgqueue_scheduleprogress SET next_at = next_at - interval '10 min' RETURNING id")

        workers = [start() for _ in range(4)]
        rng = random.Random(7)
        for number in range(6):
            before = made()
            wait_until(lambda before=before: made() > before, "another tick")
            workers.pop(rng.randrange(len(workers))).kill_all()
            if number % 3 == 1:
                server.stop("immediate")
                server.start()
            workers.append(start())
        wait_until(
            lambda: query("SELECT max(next_at) > now() FROM django_pgqueue_scheduleprogress")[0][0], "the last tick"
        )
        for worker in workers:
            worker.kill_all()
        found = query("SELECT (kwargs ->> 'moment')::timestamptz FROM django_pgqueue_job ORDER BY 1")

    assert len(found) > 600
    assert_each_second_once([moment for (moment,) in found])


def sessions_serving_a_tick():
    """Return the application names of the sessions that are paused while serving a tick."""
    return run_sql(
        "SELECT application_name FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
    )


@contextmanager
def progress_trigger(body):
    """A trigger that runs *body*, PL/pgSQL, when a tick is served."""
    run_sql(f"CREATE FUNCTION pgqueue_test() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {body} RETURN NEW; END$$")
    run_sql(
        "CREATE TRIGGER pgqueue_test AFTER UPDATE ON django_pgqueue_scheduleprogress"
        " FOR EACH ROW WHEN (OLD.next_at <> NEW.next_at) EXECUTE FUNCTION pgqueue_test()"
    )
    try:
        yield
    finally:
        run_sql("DROP TRIGGER pgqueue_test ON django_pgqueue_scheduleprogress")
        run_sql("DROP FUNCTION pgqueue_test()")
