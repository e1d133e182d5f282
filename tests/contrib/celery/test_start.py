"""A worker's later tasks start in the idle session that an earlier one has left. The first task never does."""

import os
import re
from contextlib import contextmanager
from signal import SIGKILL

import pytest
from django.db import connection

from django_pgqueue.models import Job
from tests.support.database.roles import worker_role as worker_role
from tests.support.helpers import job_trigger, run_sql, wait_until
from tests.support.servers.pooler import pgbouncer
from tests.support.workers.processes import barrier, trigger_barrier, wait_for_mark

from .helpers import job_of, marks
from .project import tasks

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.direct("needs reused sessions")]

ODD_ID = 'it\'s 100%(id)s \\ "é", {x}'


@pytest.mark.parametrize("assumes_role", [False, True])
def test_a_start_needs_no_reset_and_leaves_no_trace(start_celery_worker, proxy, assumes_role):
    run_sql("INSERT INTO django_pgqueue_celery_revocation (stamp, value) VALUES ('', %s)", [ODD_ID])
    for _ in range(5):
        tasks.note_session.delay()
    revoked = tasks.note_session.apply_async(task_id=ODD_ID)
    url = proxy.url + (f"?assume_role={connection.connection.info.user}" if assumes_role else "")

    with proxy.recording() as statements:
        assert start_celery_worker("--burst", DATABASE_URL=url).wait() == 0

    steps = "".join(re.findall("_celery_started|RESET ALL", "".join(sql for _, sql in statements)))
    assert steps.startswith("_celery_startedRESET ALLRESET ALL" + "_celery_startedRESET ALL" * 5)
    assert marks(made_by="") == [marks()[0]] * 5 and marks()[0].startswith("(True, '0', 'on'")
    assert job_of(revoked).status == "cancelled"


def test_a_start_whose_response_is_lost_runs_once(start_celery_worker, proxy):
    tasks.note.delay("first")
    second = tasks.note.delay("second")
    lost = proxy.drop_commit_reply(f'_celery_job": {job_of(second).pk}')

    assert start_celery_worker("--burst", DATABASE_URL=proxy.url).wait() == 0

    assert (lost.happened, marks(made_by=""), job_of(second).attempts) == (True, ["first", "second"], 1)


@pytest.mark.parametrize("acks_late", [False, True])
def test_a_crash_repeats_a_later_task_only_with_acks_late(start_celery_worker, acks_late):
    task, note = (tasks.wait_at_barrier_acks_late, "late") if acks_late else (tasks.wait_at_barrier, "early")
    tasks.note.delay("before")
    crashed = task.delay(1)
    tasks.note.delay("after")
    with barrier(1):
        worker = start_celery_worker(BACKOFF="0")
        wait_for_mark(note)
        [child] = worker.children()
        os.kill(child, SIGKILL)
    wait_until(lambda: not Job.objects.filter(finished_at=None).exists())

    assert sorted(marks(made_by="")) == ["after", "before", *[note] * (1 + acks_late)]
    assert job_of(crashed).status == ("done" if acks_late else "failed")


def test_threads_stay_within_the_connection_limit(start_celery_worker):
    for _ in range(60):
        tasks.note_session.delay()

    assert start_celery_worker("--burst", "--concurrency", "6", "--max-connections", "2").wait() == 0

    assert len(marks(made_by="")) == 60 and len(set(marks(made_by=""))) <= 2


REVOCATIONS = "django_pgqueue_celery_revocation"
IS_START = "NEW.metadata ? '_celery_started' AND NOT OLD.metadata ? '_celery_started'"


@contextmanager
def changed(statement, undo):
    run_sql(statement)
    try:
        yield
    finally:
        run_sql(undo)


@pytest.fixture
def count_starts(start_celery_worker, proxy):
    """Return a function that runs four tasks and a revoked one, and returns how many starts the worker has sent."""

    def run(url=proxy.url, revocations=REVOCATIONS, **environment):
        *_, revoked = [tasks.note.delay(note) for note in "abcde"]
        run_sql(f"INSERT INTO {revocations} (stamp, value) VALUES ('', %s)", [revoked.id])
        with proxy.recording() as statements:
            assert start_celery_worker("--burst", DATABASE_URL=url, **environment).wait() == 0
        assert marks(made_by="") == [*"abcd"] and {*Job.objects.values_list("attempts", flat=True)} == {1}
        return sum("_celery_started" in sql for _, sql in statements)

    return run


def test_a_search_path_from_a_receiver_selects_the_revocations(count_starts):
    create = f"CREATE SCHEMA own; CREATE TABLE own.{REVOCATIONS} (LIKE {REVOCATIONS} INCLUDING ALL)"

    with changed(create, "DROP SCHEMA own CASCADE"):
        assert count_starts(revocations=f"own.{REVOCATIONS}", TEST_SESSION_SQL="SET search_path = own, public") == 5


@pytest.mark.parametrize("way", ["login", "assume_role", "receiver"])
def test_every_start_has_the_projects_restricted_role(count_starts, proxy, worker_role, way):
    role = worker_role.name
    options = {
        "login": {"url": proxy.url.replace(f"//{proxy.user}", f"//{role}")},
        "assume_role": {"url": f"{proxy.url}?assume_role={role}"},
        "receiver": {"TEST_SESSION_SQL": f"SET ROLE {role}"},
    }

    with job_trigger(f"IF {IS_START} AND current_user <> '{role}' THEN RAISE 'wrong role'; END IF;"):
        assert count_starts(**options[way]) == 5


def test_a_trigger_that_needs_a_setting_costs_one_failed_statement(count_starts):
    with job_trigger(f"IF {IS_START} THEN PERFORM current_setting('app.user_id')::int; END IF;"):
        assert count_starts(TEST_SESSION_SQL="SET app.user_id = 7") == 6


@pytest.mark.pgbouncer
def test_tasks_start_through_pgbouncer(count_starts):
    with pgbouncer("transaction") as url:
        count_starts(url)


def test_a_worker_may_start_before_the_migrations(start_celery_worker):
    rename = "ALTER TABLE {} RENAME TO {}; ALTER TABLE {} RENAME TO {}"
    names = [REVOCATIONS, "no_revocations", "django_pgqueue_taskpause", "no_pauses"]
    with changed(rename.format(*names), rename.format(*reversed(names))):
        start_celery_worker().wait_ready()

    for note in "abc":
        tasks.note.delay(note)

    wait_until(lambda: marks(made_by="") == [*"abc"])


def test_a_start_that_waits_for_the_server_is_interrupted(start_celery_worker):
    tasks.note.delay("first")
    job = job_of(tasks.note.apply_async(["second"], time_limit=2))
    wait = f"WHILE NEW.id = {job.pk} AND {IS_START} AND pgqueue_test_is_held() LOOP PERFORM pg_sleep(0.01); END LOOP;"

    with trigger_barrier(1) as lock, job_trigger(wait):
        try:
            start_celery_worker("--grace=600")
            # The outcome of the interrupted attempt waits for the start's lock.
            wait_until(lambda: run_sql("SELECT pid FROM pg_locks WHERE NOT granted AND locktype = 'transactionid'"))
        finally:
            lock.release()
        attempt = wait_until(job.failed_attempts.first)

    assert attempt.outcome == "timeout"
    assert marks(made_by="") == ["first"]
