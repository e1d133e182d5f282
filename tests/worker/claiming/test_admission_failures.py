"""While admission fails, jobs that don't need it are claimed and recorded, and the others wait visibly."""

import logging
from contextlib import contextmanager

import psycopg
import pytest

from django_pgqueue.models import Job, Worker
from django_pgqueue.worker.claiming.admission_failures import AdmissionFailures
from tests.support.app import tasks
from tests.support.database.roles import WorkerRole
from tests.support.database.roles import worker_role as worker_role
from tests.support.features.limits import ORDER
from tests.support.features.monitoring import findings, run_checks
from tests.support.helpers import row, run_sql, second_connection, sql, wait_until
from tests.support.jobs import enqueue, enqueue_in, enqueue_jobs
from tests.support.servers.pooler import pgbouncer
from tests.support.workers.maintenance import stepped_maintenance
from tests.support.workers.processes import wait_for_status
from tests.support.workers.stand_ins import FakeChild

pytestmark = pytest.mark.django_db(transaction=True)

FLOOR, CHECKS = "django_pgqueue_lanefloor", "django_pgqueue_dependencycheck"


@contextmanager
def between(first, last):
    with second_connection() as other:
        sql(other, first)
        try:
            yield
        finally:
            sql(other, last)


def missing(table):
    return between(f"ALTER TABLE {table} RENAME TO away", f"ALTER TABLE away RENAME TO {table}")


def locked(table):
    return between(f"BEGIN; LOCK {table}", "ROLLBACK")


def forbidden(table):
    return between(f"REVOKE ALL ON {table} FROM {WorkerRole.name}", f"GRANT ALL ON {table} TO {WorkerRole.name}")


def corrupt(table):
    return between(
        "CREATE FUNCTION corrupt() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE index_corrupted; END';"
        f"CREATE TRIGGER corrupt BEFORE DELETE ON {table} EXECUTE FUNCTION corrupt()",
        "DROP FUNCTION corrupt CASCADE",
    )


def run_for(driver, seconds):
    for _ in range(seconds):
        driver.wake()
        driver.run_once()
        driver.run_once()
        driver.finish_all()
        driver.clock.now += 1


def is_reported(driver):
    return driver.claim_table.vitals().admission_failing_at > 0


@pytest.mark.parametrize(("fault", "cause"), [(missing, "manage.py migrate"), (corrupt, "IndexCorrupted")])
def test_other_jobs_run_and_a_burst_waits_each_time(make_driver, caplog, fault, cause):
    caplog.set_level(logging.DEBUG, "django_pgqueue")
    driver = make_driver(burst=True)
    for times in (1, 2):
        first, second = enqueue_in([ORDER] * 2)
        driver.wake()
        driver.run_until(lambda: driver.claims_in_flight)
        plain = enqueue_jobs(6)

        with fault(FLOOR):
            run_for(driver, 10)

            assert {row(job_id, "status", "attempts") for job_id in (first, *plain)} == {("done", 1)}
            assert is_reported(driver) and not driver.claimer.has_no_due_jobs
        run_for(driver, 7)

        assert row(second, "status") == ("done",) and not is_reported(driver)
        assert caplog.text.count(cause) == caplog.text.count("Admission works again") == times
    assert "available again" not in caplog.text
    driver.run_until(lambda: driver.is_finished)


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM django_pgqueue_lanecall",
        f"SELECT pg_advisory_xact_lock(hashtextextended('{ORDER.name}', 'django_pgqueue_job'::regclass::oid::bigint))",
    ],
    ids=["check", "group"],
)
def test_skipping_what_a_sibling_has_locked_is_no_recovery(make_driver, statement):
    driver = make_driver()
    enqueue(group=ORDER)
    run_sql("UPDATE django_pgqueue_lanecall SET due_at = due_at - interval '1 h'")
    with missing(FLOOR):
        run_for(driver, 3)

    with between(f"BEGIN; {statement}", "COMMIT"):
        driver.clock.now += 5
        driver.run_once()
        assert is_reported(driver)

    wait_until(lambda: run_for(driver, 1) or not is_reported(driver), "the recovery")


def test_after_a_long_failure_the_repair_routine_recovers_with_admission(clock):
    def failing():
        return set(Worker.objects.get().failing_routines or ())

    child = FakeChild()
    enqueue(group=ORDER)
    with stepped_maintenance() as maintenance:
        maintenance.reporter.children = lambda: [child]
        with missing(FLOOR):
            child.set_vitals(admission_failing_at=1.0)
            maintenance.run_until(lambda: maintenance.routine("admission repair").problem)
            maintenance.run_for(1)
            assert failing() == {"admission", "admission repair"}

        child.set_vitals(admission_failing_at=0.0)
        maintenance.run_for(5)

        assert failing() == set()


@pytest.mark.parametrize("failing", [0, 1])
def test_the_health_check_fails_while_admission_fails_in_one_child_of_two(clock, failing):
    children = [FakeChild(), FakeChild()]
    with stepped_maintenance() as maintenance:
        maintenance.reporter.children = lambda: children
        maintenance.reporter.report()
        assert "maintenance" not in run_checks()

        children[failing].set_vitals(admission_failing_at=1.0)
        maintenance.reporter.report()

    check = run_checks()["maintenance"]
    assert not check.ok and "'admission'" in check.message


def test_a_lost_connection_is_not_blamed_on_admission(make_driver):
    driver = make_driver()
    enqueue_in([ORDER] * 2)
    driver.run_until(lambda: driver.claims_in_flight)
    driver.finish(1)

    for _ in range(3):
        driver.end_connection()
        driver.skip_pause()

        assert driver.run_once() > 0


def test_a_lock_is_logged_only_if_it_lasts_and_then_once_a_minute(clock, caplog):
    failures, warnings = AdmissionFailures(), []

    for seconds in (0, 1, 9, 30, 31):
        clock.now += seconds
        failures.add(psycopg.errors.LockNotAvailable("lock timeout"))
        warnings.append(caplog.text.count("A table is locked"))

    assert warnings == [0, 0, 1, 1, 2]


def waiting_job(table):
    if table == FLOOR:
        return tasks.add.using(order_key="customer").enqueue(1, 2).id
    first = tasks.add.enqueue(1, 2)
    dependent = tasks.add.using(depends_on=[first]).enqueue(1, 2)
    Job.objects.filter(pk=first.id).update(status="done", finished_at=first.enqueued_at)
    return dependent.id


@pytest.mark.parametrize("table", [FLOOR, CHECKS])
@pytest.mark.parametrize(("fault", "cause"), [(forbidden, "permission denied"), (locked, "is locked")])
def test_health_fails_until_the_table_is_usable(worker_role, start_worker, table, fault, cause):
    waiting = waiting_job(table)

    with fault(table):
        worker = start_worker("--processes", "2", DATABASE_URL=worker_role.url)
        worker.wait_for_log(f"admission fails.*{cause}.*{table}")
        wait_for_status(enqueue_jobs(20)[-1], "done")
        wait_until(lambda: not all(check.ok for check in run_checks().values()), "the health check to fail")
        assert {"failing_routine", "locked_tables"} & set(findings())
        assert row(waiting, "status") == ("blocked",) and " again" not in worker.log

    wait_for_status(waiting, "done")
    wait_until(lambda: all(check.ok for check in run_checks().values()), "the health check to pass")


@pytest.mark.pgbouncer
def test_a_burst_behind_a_pooler_waits_for_the_repair(start_worker):
    waiting = waiting_job(FLOOR)

    with pgbouncer("transaction", pool_size=10) as url:
        with missing(FLOOR):
            worker = start_worker("--burst", DATABASE_URL=url)
            worker.wait_for_log("admission fails")
            wait_for_status(enqueue(), "done")
        assert worker.wait() == 0

    assert row(waiting, "status") == ("done",)
