"""``manage.py pgqueue_health`` and what stands behind it: it says what is wrong, in bounded time, and why."""

import json
import os
import socket
from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.core.management import CommandError, call_command
from django.db import connections
from django.utils import timezone

from django_pgqueue.compat import task_backends
from django_pgqueue.core.outcomes import Snoozed
from django_pgqueue.db.maintenance import WorkerReport, report_worker
from django_pgqueue.models import Job, Worker
from django_pgqueue.monitoring import health
from django_pgqueue.testing import run_jobs
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import (
    actor,
    backend,
    claim_of,
    claim_one,
    enqueue,
    here,
    make_due,
    row,
    second_connection,
    sql,
    wait_until,
)

pytestmark = pytest.mark.django_db(transaction=True)

DUE = "UPDATE django_pgqueue_job SET available_at = clock_timestamp() - make_interval(secs => %s) WHERE id = %s"


def run_checks(alias="default", queue_names=(), **options):
    """The checks by their names."""
    scope = health.Scope.for_backend(task_backends[alias], queue_names, **options)
    return {check.name: check for check in health.run_checks(scope)}


def verdicts(*arguments, **options):
    return {name: check.ok for name, check in run_checks(*arguments, **options).items()}


def register_fake_worker(
    name="w", *, named=(), excluded=(), backend="default", hostname="h", turned_for=0.0, seen_for=0.0
):
    """Leave the row that a worker would have written *seen_for* seconds ago."""
    with actor() as connection:
        serves = json.dumps({"named": named, "excluded": excluded})
        report_worker(connection, WorkerReport(name, hostname, 1, backend, "for people", serves, 4, turned_for))
    here(
        "UPDATE django_pgqueue_worker SET seen_at = seen_at - make_interval(secs => %s) WHERE name = %s",
        [seen_for, name],
    )


def wait_for(job_id, seconds):
    """Let a job have been available for so long."""
    here(DUE, [seconds, job_id])


@pytest.fixture
def answer(capsys):
    """Call the command; return its exit code and what it printed."""

    def call(*arguments):
        code = 0
        try:
            call_command("pgqueue_health", *arguments)
        except SystemExit as end:
            code = end.code
        return code, capsys.readouterr().out

    return call


class TestWorkers:
    def test_all_is_well_where_a_worker_serves_every_queue(self):
        register_fake_worker()

        assert verdicts() == {"database": True, "workers": True, "loops": True, "jobs": True}

    def test_nobody_lives(self):
        register_fake_worker(seen_for=31)

        checks = run_checks()

        assert {name: check.ok for name, check in checks.items()} == {"database": True, "workers": False, "jobs": True}
        assert "No workers are running" in checks["workers"].message

    def test_those_that_were_killed_are_forgotten_a_day_later_by_the_next_that_reports(self):
        register_fake_worker("killed long ago", seen_for=25 * 3_600)
        register_fake_worker("killed today", seen_for=23 * 3_600)

        register_fake_worker("alive")

        assert set(Worker.objects.values_list("name", flat=True)) == {"killed today", "alive"}

    def test_each_queue_of_the_settings_needs_one(self):
        register_fake_worker("a", named=["default"])
        register_fake_worker("b", excluded=["slow", "default"])

        workers = run_checks()["workers"]

        assert not workers.ok
        assert "'slow'" in workers.message and "email" not in workers.message and "default" not in workers.message

    def test_so_does_a_queue_that_only_has_jobs(self):
        register_fake_worker(named=["default", "email", "slow"])
        job_id = enqueue(queue_name="removed")

        assert "'removed'" in run_checks()["workers"].message

        here("UPDATE django_pgqueue_job SET available_at = clock_timestamp() + interval '1 h' WHERE id = %s", [job_id])
        assert run_checks()["workers"].ok

    def test_one_may_ask_for_some_queues_only(self):
        register_fake_worker(named=["default"], turned_for=99)
        register_fake_worker("b", named=["email"])

        assert verdicts(queue_names=["email"]) == {"database": True, "workers": True, "loops": True, "jobs": True}
        assert not run_checks(queue_names=["email", "slow"])["workers"].ok

    def test_workers_and_queues_of_other_backends_are_their_own_affair(self, settings):
        settings.TASKS = {"default": backend("default"), "letters": backend("letters")}
        register_fake_worker("a", backend="default", excluded=["letters"])
        register_fake_worker("b", backend="letters", named=["letters"], turned_for=99)
        wait_for(enqueue(queue_name="letters", backend="letters"), 999)

        assert all(verdicts().values())
        assert verdicts("letters") == {"database": True, "workers": True, "loops": False, "jobs": False}

    def test_a_worker_of_an_earlier_release_says_little_and_is_trusted(self):
        Worker.objects.create(name="w", hostname="h", process_id=1, queues="*", concurrency=4)

        assert verdicts() == {"database": True, "workers": True, "jobs": True}

    def test_a_host_answers_for_its_own_workers_alone(self):
        register_fake_worker("a", hostname="here", named=["default"])
        register_fake_worker("b", hostname="there", turned_for=99)
        wait_for(enqueue(queue_name="email"), 999)

        assert verdicts(hostname="here") == {"database": True, "workers": True, "loops": True}
        assert verdicts(hostname="there") == {"database": True, "workers": True, "loops": False}
        assert verdicts(hostname="nowhere") == {"database": True, "workers": False}


class TestLoops:
    def test_the_slowest_counts(self):
        register_fake_worker("quick", turned_for=1)
        register_fake_worker("stuck", turned_for=31)

        loops = run_checks()["loops"]

        assert not loops.ok
        assert "stuck" in loops.message and "quick" not in loops.message

    def test_a_locked_table_stops_the_loops_and_not_the_worker(self, start_worker):
        """The worker reports itself all the while, which is no sign of life."""
        worker = start_worker(LEASE_SECONDS="2", POLL_SECONDS="0.1").wait_ready()
        wait_until(lambda: verdicts(silent_after=5).get("loops"), "a first turn")

        with second_connection() as someone:
            sql(someone, "BEGIN")
            sql(someone, "LOCK TABLE django_pgqueue_job IN ACCESS EXCLUSIVE MODE")
            locked = wait_until(
                lambda: (checks := run_checks(silent_after=5)).get("loops") and not checks["loops"].ok and checks,
                "the loops to be missed",
            )

        assert locked["workers"].ok
        assert "tables are locked" in locked["jobs"].message
        wait_until(lambda: all(verdicts(silent_after=5).values()), "all to be well")
        leave_mark.enqueue("probe")
        wait_until(lambda: row(Job.objects.get().pk, "status") == ("done",), "the probe to be done")
        assert worker.process.poll() is None
        assert worker.log.count("is ready") == 1


class TestJobs:
    def test_the_oldest_available_job_counts_whatever_its_queue_and_priority(self):
        register_fake_worker()
        wait_for(enqueue(priority=5), 10)
        oldest = enqueue(priority=-5, queue_name="email")
        wait_for(oldest, 301)

        jobs = run_checks()["jobs"]

        assert not jobs.ok
        assert "Queue 'email' has a backlog: 1 job has been waiting for 5 min." in jobs.message
        assert run_checks(max_wait=1_000)["jobs"].ok
        assert run_checks(queue_names=["default"])["jobs"].ok

    @pytest.mark.parametrize("status", ["held", "running", "done", "future"])
    def test_no_other_job_waits(self, status):
        register_fake_worker()
        job_id = enqueue()
        wait_for(job_id, 999)
        changes = {
            "held": "status = 'held'",
            "running": "status = 'running', claimed_by = 'w', claimed_at = now(), lease_until = now()",
            "done": "status = 'done', finished_at = now()",
            "future": "available_at = clock_timestamp() + interval '1 h'",
        }
        here(f"UPDATE django_pgqueue_job SET {changes[status]} WHERE id = %s", [job_id])

        assert "No jobs are waiting" in run_checks()["jobs"].message


class TestHangingTasks:
    @pytest.fixture
    def all_slots(self):
        """Let all four slots of a worker have been in the same jobs for two hours; return the jobs."""
        register_fake_worker("host:1:a")
        claims = [claim_one(f"host:1:a:{child}:b/1") for child in (2, 2, 3, 3) if enqueue()]
        here("UPDATE django_pgqueue_job SET claimed_at = claimed_at - interval '2 h'")
        return [claim.id for claim in claims]

    def test_a_worker_whose_slots_hang_while_others_wait_is_told_at_once(self, all_slots):
        waiting = enqueue()

        jobs = run_checks()["jobs"]

        assert not jobs.ok
        assert "worker host:1:a" in jobs.message and f"job {all_slots[0]}," in jobs.message
        assert f"job {waiting} " in jobs.message

    def test_it_is_well_while_nobody_waits(self, all_slots):
        assert run_checks()["jobs"].ok

    def test_it_is_well_while_one_slot_takes_new_jobs(self, all_slots):
        enqueue()
        here("UPDATE django_pgqueue_job SET claimed_at = now() WHERE id = %s", [all_slots[2]])

        assert run_checks()["jobs"].ok

    def test_slots_of_another_worker_do_not_count(self, all_slots):
        enqueue()
        here("UPDATE django_pgqueue_job SET claimed_by = 'host:1:ab:2:b/1' WHERE id = %s", [all_slots[2]])

        assert run_checks()["jobs"].ok


class TestUnknownTasks:
    """What no worker can run is put off again and again, so that it is never available for long."""

    @pytest.fixture(autouse=True)
    def _a_worker_is_there(self):
        register_fake_worker()

    def leave(self, created_for=999, **changes):
        """Let a worker meet a job whose task it does not know, and which was enqueued so many seconds ago."""
        job_id = enqueue(task_path="tests.support.app.tasks.deleted", **changes)
        here(
            "UPDATE django_pgqueue_job SET created_at = created_at - make_interval(secs => %s) WHERE id = %s",
            [created_for, job_id],
        )
        run_jobs()
        return job_id

    def test_a_job_that_no_worker_can_run_is_told_with_the_reason_and_what_to_do(self):
        for _ in range(3):
            enqueue(run_after=timezone.now() + timedelta(seconds=20))
        job_id = self.leave(priority=7)

        jobs = run_checks()["jobs"]

        assert not jobs.ok
        assert f"job {job_id} in queue 'default' (UnknownTask: 'tests.support.app.tasks.deleted' is not" in jobs.message
        assert "manage.py pgqueue cancel --task tests.support.app.tasks.deleted" in jobs.message
        assert run_checks(queue_names=["email"])["jobs"].ok

    def test_a_new_one_may_wait_for_the_rest_of_a_deploy(self):
        self.leave(created_for=200)

        assert run_checks()["jobs"].ok
        assert not run_checks(max_wait=100)["jobs"].ok

    def test_one_that_a_worker_knew_afterwards_is_well(self):
        job_id = self.leave()
        make_due(job_id)
        Job.objects.settle([Snoozed(claim_of(claim_one()), 60)])

        assert run_checks()["jobs"].ok


class TestDatabase:
    def test_one_that_is_away_is_an_answer(self, answer, settings):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]

        with another_database(**at_port(port)) as alias:  # nobody listens there any more
            settings.TASKS = {"default": backend(DATABASE=alias)}
            code, printed = answer("--json")

        assert code == 1
        [check] = json.loads(printed)["checks"]
        assert (check["name"], check["ok"]) == ("database", False)
        assert "not available" in check["message"]

    def test_one_that_never_answers_is_not_waited_for(self, monkeypatch, settings):
        """A network that swallows packets: the connection is made, and nothing comes back."""
        monkeypatch.setattr(health, "DEADLINE_SECONDS", 0.5)
        with (
            socket.create_server(("127.0.0.1", 0)) as listener,
            another_database(**at_port(listener.getsockname()[1])) as alias,
        ):
            settings.TASKS = {"default": backend(DATABASE=alias)}

            checks = run_checks()

        assert [name for name, check in checks.items() if not check.ok] == ["database"]
        assert "did not respond" in checks["database"].message

    def test_tables_that_are_missing_are_named(self, settings):
        options = connections["default"].settings_dict["OPTIONS"]
        with another_database(OPTIONS={**options, "options": "-c search_path=pg_catalog"}) as alias:
            settings.TASKS = {"default": backend(DATABASE=alias)}

            checks = run_checks()

        assert "Run 'manage.py migrate --database another'." in checks["database"].message

    def test_a_locked_table_of_workers_is_an_answer(self):
        with second_connection() as someone:
            sql(someone, "BEGIN")
            sql(someone, "LOCK TABLE django_pgqueue_worker IN ACCESS EXCLUSIVE MODE")

            checks = run_checks()

        assert "The job tables are locked" in checks["database"].message


class TestCommand:
    def test_it_says_each_check_in_a_line_and_its_exit_code_sums_them_up(self, answer):
        unwell = answer()
        register_fake_worker()
        well = answer()

        assert (unwell[0], well[0]) == (1, 0)
        assert "FAILED  workers   No workers are running" in unwell[1]
        assert [line.split()[:2] for line in well[1].splitlines()] == [
            ["ok", "database"],
            ["ok", "workers"],
            ["ok", "loops"],
            ["ok", "jobs"],
        ]

    def test_it_prints_json(self, answer):
        register_fake_worker(named=["default"])

        code, printed = answer("--json", "--queue", "default", "--max-wait", "10")

        document = json.loads(printed)
        assert (code, document["ok"]) == (0, True)
        assert [set(check) for check in document["checks"]] == [{"name", "ok", "message"}] * 4

    def test_this_host_is_the_one_that_a_worker_reports(self, answer):
        register_fake_worker(hostname=socket.gethostname())

        assert answer("--this-host")[0] == 0
        Worker.objects.update(hostname=f"not {socket.gethostname()}")
        assert answer("--this-host")[0] == 1

    @pytest.mark.parametrize("alias", ["missing", "immediate"])
    def test_a_backend_without_jobs_is_refused(self, alias):
        with pytest.raises(CommandError, match=alias):
            call_command("pgqueue_health", backend=alias)

    def test_a_queue_that_the_backend_does_not_have_is_refused(self):
        """A probe with a typo would be well for ever where a worker serves any queue."""
        register_fake_worker()

        with pytest.raises(CommandError, match="has no 'emial'; it has: default, email"):
            call_command("pgqueue_health", queues=["email", "emial"])

    def test_it_leaves_nothing_behind(self):
        run_checks()

        name = f"pgqueue health {os.getpid()}"
        ours = "SELECT count(*) FROM pg_stat_activity WHERE application_name = %s"
        wait_until(lambda: here(ours, [name]) == [(0,)], "its connection to be gone")


@contextmanager
def another_database(**changes):
    """An alias that every thread knows, with *changes* to the settings of the test database."""
    connection = connections["default"].copy("another")
    connection.settings_dict |= changes
    connections.settings["another"] = connection.settings_dict
    try:
        yield "another"
    finally:
        del connections.settings["another"]


def at_port(port):
    return {"HOST": "127.0.0.1", "PORT": str(port), "OPTIONS": {}}
