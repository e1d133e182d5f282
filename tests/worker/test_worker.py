"""End-to-end tests of ``runworker``, with real processes and signals."""

import re
import signal

import pytest
from django.core.management import CommandError, call_command
from django.db import connections
from django.utils import timezone

from django_pgqueue.core.outcomes import Succeeded
from django_pgqueue.models import Job, JobAttempt, Worker
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import (
    added_since,
    async_leave_mark,
    async_mark_and_sleep,
    atomic_enqueue_next,
    enqueue_another,
    exit_process,
    fail,
    fail_once,
    kill_own_process,
    leave_mark,
    mark_and_wait_for,
    print_and_wait_for,
    say,
    wait_until_cancelled,
)
from tests.support.helpers import claim_of, claim_one, expire_lease, make_due, row, second_connection, wait_until
from tests.support.jobs import enqueue
from tests.support.servers.proxy import Proxy
from tests.support.workers.processes import RECOVERING, barrier, is_alive, wait_for_mark, wait_for_status

pytestmark = pytest.mark.django_db(transaction=True)


class TestRunning:
    def test_task_output_is_line_buffered(self, start_worker):
        """Also when writing to a file or a container log, which Python would buffer."""
        worker = start_worker(PYTHONUNBUFFERED="").wait_ready()
        with barrier(25):
            print_and_wait_for.enqueue("Printed by a task", 25)

            worker.wait_for_log("Printed by a task")

    @pytest.mark.direct("needs notifications")
    def test_notification_wakes_an_idle_worker(self, start_worker):
        start_worker(POLL_SECONDS="600").wait_ready()
        leave_mark.enqueue("first")
        wait_for_mark("first")

        for number in range(20):
            leave_mark.enqueue(f"again {number}")
            wait_for_mark(f"again {number}")

    def test_polling_finds_jobs_without_a_notification(self, start_worker):
        start_worker(POLL_SECONDS="0.2").wait_ready()

        job_id = enqueue(task_path="tests.support.app.worker_tasks.leave_mark", args='["quiet"]', run_after=None)
        # Make the job pending again without a notification, as if one had been lost.
        wait_for_status(job_id, "done")
        with connections["default"].cursor() as cursor:
            cursor.execute(
                "UPDATE django_pgqueue_job SET status = 'pending', finished_at = NULL, attempts = 0 WHERE id = %s",
                [job_id],
            )

        wait_for_mark("quiet", 2)

    @pytest.mark.direct("needs notifications")
    def test_a_worker_wakes_up_for_a_job_that_becomes_due(self, start_worker):
        start_worker(POLL_SECONDS="600").wait_ready()
        later = leave_mark.using(run_after=timezone.now() + timezone.timedelta(seconds=2)).enqueue("later")
        leave_mark.enqueue("sooner")

        wait_for_mark("later")
        job = Job.objects.get(pk=later.id)
        assert job.started_at >= job.available_at

    def test_burst_includes_jobs_enqueued_by_jobs(self, start_worker):
        """Atomic tasks finalize themselves, but the control loop must still notice that they finished."""
        enqueue_another.enqueue("child of a job")
        atomic_enqueue_next.enqueue(20)

        assert start_worker("--burst", POLL_SECONDS="600").wait() == 0

        assert set(Job.objects.values_list("status", flat=True)) == {"done"}
        assert Job.objects.count() == 2 + 21
        assert Mark.objects.get().note == "child of a job"

    def test_burst_waits_for_a_locked_due_job(self, start_worker):
        """Nothing to claim is not the same as an empty queue."""
        job_id = leave_mark.enqueue("held").job_id
        with second_connection() as other, other.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute("SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job_id])
            leave_mark.enqueue("free")

            worker = start_worker("--burst", POLL_SECONDS="0.1")
            wait_for_mark("free")
            assert worker.process.poll() is None
            cursor.execute("COMMIT")

        assert worker.wait() == 0
        assert Job.objects.filter(status="done").count() == 2

    def test_burst_runs_due_jobs_but_not_future_ones(self, start_worker):
        """Includes sync and async tasks, and a queue that has since been removed from the settings."""
        future = leave_mark.using(run_after=timezone.now() + timezone.timedelta(hours=1)).enqueue("tomorrow")
        enqueue(task_path=leave_mark.module_path, args='["old queue"]', queue_name="removed-since")
        async_leave_mark.enqueue_many([[f"async {number}"] for number in range(10)])

        assert start_worker("--burst").wait() == 0

        assert Mark.objects.count() == 11
        assert row(future.job_id, "status", "attempts") == ("pending", 0)
        assert set(Job.objects.exclude(pk=future.id).values_list("status", "attempts")) == {("done", 1)}

    def test_only_the_chosen_queues_are_served(self, start_worker):
        leave_mark.using(queue_name="email").enqueue("email")
        leave_mark.using(queue_name="slow").enqueue("slow")
        leave_mark.enqueue("default")

        assert start_worker("--burst", "--queue", "email").wait() == 0
        assert set(Mark.objects.values_list("note", flat=True)) == {"email"}
        assert start_worker("--burst", "--exclude-queue", "slow").wait() == 0
        assert set(Mark.objects.values_list("note", flat=True)) == {"email", "default"}

    def test_jobs_run_by_priority_then_in_enqueue_order(self, start_worker):
        for priority in (-100, 0, 100, 1, -1, 0):
            leave_mark.using(priority=priority).enqueue(f"{priority}")

        assert start_worker("--burst", "--concurrency", "1").wait() == 0

        assert list(Mark.objects.order_by("pk").values_list("note", flat=True)) == ["100", "1", "0", "0", "-1", "-100"]

    def test_two_workers_share_many_jobs_and_run_each_once(self, start_worker):
        for number in range(400):
            leave_mark.enqueue(f"{number}")

        workers = [start_worker("--burst", "--concurrency", "8") for _ in range(2)]

        assert [worker.wait() for worker in workers] == [0, 0]
        assert Mark.objects.count() == 400 == Mark.objects.values("note").distinct().count()
        assert set(Job.objects.values_list("status", "attempts", "claim_version")) == {("done", 1, 1)}
        assert [worker.warnings for worker in workers] == [[], []]

    @pytest.mark.slow
    def test_two_workers_run_20_000_jobs_once_each_without_warnings(self, start_worker):
        leave_mark.enqueue_many([[f"{number}"] for number in range(20_000)])

        workers = [start_worker("--burst", "--concurrency", "8", CONN_MAX_AGE="600") for _ in range(2)]

        assert [worker.process.wait(300) for worker in workers] == [0, 0]
        assert Mark.objects.count() == 20_000 == Mark.objects.values("note").distinct().count()
        assert set(Job.objects.values_list("status", "attempts")) == {("done", 1)}
        # If the machine stalls, a child releases its prefetched jobs. test_loads.py checks that with a simulated clock.
        assert Job.objects.filter(claim_version=1).count() > 18_000
        assert len(set(Mark.objects.values_list("made_by", flat=True))) == 2
        assert all(level not in worker.log for worker in workers for level in ("WARNING", "ERROR", "lost"))

    def test_worker_row_is_created_and_deleted(self, start_worker):
        """The worker's name is a prefix of its children's owner names, so operators can match the two."""
        worker = start_worker("--queue", "email").wait_ready()
        job_id = leave_mark.using(queue_name="email").enqueue("named").job_id
        wait_for_status(job_id, "done")

        [seen] = wait_until(lambda: list(Worker.objects.all()), "the worker's row")

        assert (seen.process_id, seen.queues, seen.concurrency) == (worker.process.pid, "email", 4)
        assert row(job_id, "claimed_by")[0].startswith(f"{seen.name}:")
        assert worker.stop() == 0
        assert not Worker.objects.exists()


class TestFailing:
    @pytest.mark.guarantee("At-least-once execution")
    def test_retries_log_warnings_and_dead_letters_log_errors_with_tracebacks(self, start_worker):
        retried = fail_once.enqueue("twice")  # retried without delay
        failed = fail.enqueue("no way out")
        exits = exit_process.enqueue(7)
        leave_mark.enqueue("after them")

        worker = start_worker("--burst", "--concurrency", "1")

        assert worker.wait() == 0
        assert row(retried.job_id, "status", "attempts") == ("done", 2)
        assert re.search(r"WARNING .*fail_once.* failed on attempt 1 of 3", worker.log)
        assert row(failed.job_id, "status", "attempts", "last_error") == ("failed", 1, "ValueError: no way out")
        assert re.search(r"ERROR .*failed permanently on attempt 1 of 1: ValueError: no way out", worker.log)
        assert "Traceback (most recent call last)" in worker.log
        assert row(exits.job_id, "status") == ("failed",)
        assert "died" not in worker.log, "a task that exits ends its attempt, not its process"
        assert Mark.objects.filter(note="after them").exists()

    def test_short_backoff_does_not_wait_for_the_next_poll(self, start_worker):
        result = fail_once.enqueue("soon again")

        start_worker(POLL_SECONDS="600").wait_ready()

        wait_for_status(result.job_id, "done")
        assert row(result.job_id, "attempts") == (2,)

    def test_non_ascii_text_is_logged_in_the_c_locale(self, start_worker):
        text = "\N{FISH} שלום"
        result = say.using().enqueue(text)

        worker = start_worker("--burst", LC_ALL="C", PYTHONIOENCODING="ascii", PYTHONUTF8="0")

        assert worker.wait() == 0
        job = Job.objects.get(pk=result.id)
        assert (job.args, job.last_error) == ([text], f"ValueError: {text}")


class TestStopping:
    def test_sigterm_lets_running_jobs_finish_and_claims_no_more(self, start_worker):
        with barrier(11) as lock:
            running = mark_and_wait_for.enqueue("running", 11)
            worker = start_worker("--concurrency", "1").wait_ready()
            wait_for_mark("running")
            waiting = [leave_mark.enqueue(f"waiting {number}") for number in range(5)]

            worker.signal(signal.SIGTERM)
            worker.wait_for_log("Stopping")
            lock.release()

            assert worker.wait() == 0
        assert row(running.job_id, "status") == ("done",)
        assert {row(job.job_id, "status", "attempts") for job in waiting} == {("pending", 0)}

    @pytest.mark.guarantee("At-least-once execution")
    def test_jobs_outlasting_the_grace_period_are_released_and_refunded(self, start_worker):
        with barrier(12):
            jobs = [mark_and_wait_for.enqueue("stuck", 12), async_mark_and_sleep.enqueue("endless")]
            worker = start_worker("--grace", "0.5").wait_ready()
            wait_for_mark("stuck")
            wait_for_mark("endless")

            assert worker.stop() == 0
            assert not is_alive(worker.child_pid)

        assert [row(job.job_id, "status", "attempts", "claim_version") for job in jobs] == [("pending", 0, 2)] * 2
        assert list(JobAttempt.objects.values_list("outcome", "counted")) == [("released", False)] * 2
        assert worker.log.count("was interrupted and returned") == 2


class TestCrashes:
    @pytest.mark.guarantee("At-least-once execution")
    def test_a_task_that_kills_its_process_is_counted_as_crashed(self, start_worker):
        """A poison job becomes a dead letter, and the other jobs lose no attempts."""
        poison = kill_own_process.enqueue("poison")
        start_worker("--concurrency", "1").wait_ready()
        wait_for_mark("poison")
        others = [leave_mark.enqueue(f"beside {number}") for number in range(20)]

        wait_until(lambda: row(poison.job_id, "status", "attempts") == ("pending", 1), "the first death")
        make_due(poison.job_id)
        wait_for_status(poison.job_id, "failed")

        wait_for_mark("beside 19")
        wait_until(lambda: Job.objects.filter(status="done").count() == 20, "the others")
        assert {row(job.job_id, "attempts") for job in others} == {(1,)}
        attempts = JobAttempt.objects.filter(job_id=poison.job_id)
        assert {(a.outcome, a.counted, a.error_class) for a in attempts} == {
            ("crashed", True, "django_pgqueue.exceptions.WorkerCrashed")
        }
        assert "SIGKILL" in attempts[0].message

    def test_jobs_of_a_killed_worker_are_recovered_when_their_leases_expire(self, start_worker):
        with barrier(14):
            result = mark_and_wait_for.enqueue("power cut", 14)
            first = start_worker().wait_ready()
            wait_for_mark("power cut")
            first.kill_all()
        expire_lease(result.job_id)

        second = start_worker(**RECOVERING)
        second.wait_for_log("Recovered 1 job")

        wait_for_status(result.job_id, "done")
        assert row(result.job_id, "attempts") == (2,)
        assert Mark.objects.filter(note="power cut").count() == 2
        [lost] = JobAttempt.objects.all()
        assert (lost.outcome, lost.error_class) == ("lost", "django_pgqueue.exceptions.ClaimExpired")

    def test_long_job_keeps_its_lease_with_two_workers(self, start_worker):
        """Its lease is renewed again and again, and neither worker recovers it."""
        with barrier(15) as lock:
            result = mark_and_wait_for.enqueue("long", 15)
            workers = [start_worker(**RECOVERING).wait_ready() for _ in range(2)]
            wait_for_mark("long")
            leases = {row(result.job_id, "lease_until")}
            wait_until(lambda: leases.add(row(result.job_id, "lease_until")) or len(leases) > 8, "eight renewals")

            lock.release()
            wait_for_status(result.job_id, "done")

        assert row(result.job_id, "attempts", "claim_version") == (1, 1)
        assert Mark.objects.filter(note="long").count() == 1
        assert all("Recovered" not in worker.log for worker in workers)


class TestDeploying:
    def test_unknown_tasks_wait_for_an_upgraded_worker(self, start_worker):
        """The jobs record the reason, use no attempts, and cause one warning."""
        before = start_worker(BEFORE_THE_DEPLOY="1").wait_ready()
        added_since.enqueue_many([[f"{number}"] for number in range(20)])
        reason = (
            "UnknownTask: 'tests.support.app.worker_tasks.added_since' does not exist: its module has no such task. "
            "If the task is new, restart the worker."
        )
        wait_until(lambda: Job.objects.filter(last_error=reason).count() == 20, "all to have been met")
        assert set(Job.objects.values_list("status", "attempts")) == {("pending", 0)}

        since = start_worker().wait_ready()
        assert before.stop() == 0
        Job.objects.filter(status="pending").update(available_at=timezone.now())
        wait_until(lambda: Job.objects.filter(status="done").count() == 20, "all to be done")

        assert set(Job.objects.values_list("status", "attempts")) == {("done", 1)}
        assert Mark.objects.count() == 20 == Mark.objects.values("note").distinct().count()
        assert before.log.count("cannot run on this worker") == 1
        assert since.stop() == 0


class TestCancelling:
    @pytest.mark.direct("needs notifications")
    def test_cancellation_reaches_a_running_job_immediately(self, start_worker):
        """The next lease renewal is minutes away."""
        with barrier(18) as lock:
            unwanted = wait_until_cancelled.enqueue("unwanted", 18)
            beside = mark_and_wait_for.enqueue("beside", 18)
            worker = start_worker(LEASE_SECONDS="600").wait_ready()
            wait_until(lambda: waiting_for(18) == 2, "both tasks to wait")
            wait_until(a_worker_listens, "a worker to listen")

            assert Job.objects.get(pk=unwanted.id).cancel().running

            worker.wait_for_log(rf"Job {unwanted.job_id} was cancelled; stopping its task")
            # The barrier is still held.
            wait_until(lambda: waiting_for(18) == 1, "the cancelled task to end")
            lock.release()
            wait_for_status(beside.job_id, "done")
            assert worker.stop() == 0
        assert "is lost" not in worker.log
        assert row(unwanted.job_id, "status", "claim_version") == ("cancelled", 2)
        [attempt] = JobAttempt.objects.all()
        assert (attempt.job_id, attempt.outcome) == (unwanted.job_id, "cancelled")


class TestDatabase:
    @pytest.mark.guarantee("Automatic recovery")
    def test_worker_survives_terminated_connections(self, start_worker):
        worker = start_worker().wait_ready()
        leave_mark.enqueue("before")
        wait_for_mark("before")
        child = worker.child_pid

        with connections["default"].cursor() as cursor:
            cursor.execute(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
                " WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() AND datname = current_database()"
            )
            assert cursor.fetchone()[0] > 0  # behind a pooler they have no name, and may all have shared one
        leave_mark.enqueue("after")

        wait_for_mark("after")
        wait_until(lambda: Job.objects.filter(status="done").count() == 2, "both to be done")
        assert worker.child_pid == child
        assert worker.stop() == 0

    @pytest.mark.direct("inspects server sessions")
    def test_buffered_outcome_is_written_after_reconnecting(self, start_worker):
        with barrier(17) as lock:
            result = mark_and_wait_for.enqueue("in flight", 17)
            worker = start_worker().wait_ready()
            wait_for_mark("in flight")
            with connections["default"].cursor() as cursor:
                cursor.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                    " WHERE application_name LIKE 'pgqueue child%%' AND datname = current_database()"
                )

            lock.release()
            wait_for_status(result.job_id, "done")

        assert row(result.job_id, "attempts", "claim_version") == (1, 1)
        assert Mark.objects.filter(note="in flight").count() == 1
        assert worker.stop() == 0

    def test_worker_started_before_migrate_warns_once_and_waits(self, start_worker):
        with connections["default"].cursor() as cursor:
            cursor.execute("ALTER TABLE django_pgqueue_job RENAME TO not_yet_there")
        try:
            worker = start_worker()
            worker.wait_for_log("Run 'manage.py migrate'")
        finally:
            with connections["default"].cursor() as cursor:
                cursor.execute("ALTER TABLE not_yet_there RENAME TO django_pgqueue_job")

        worker.wait_ready()
        leave_mark.enqueue("migrated")
        wait_for_mark("migrated")
        assert worker.stop() == 0
        assert worker.log.count("manage.py migrate") == 1
        assert "The database is available again" in worker.log

    def test_a_worker_started_before_the_database_waits_and_stops_when_asked(self, start_worker):
        with Proxy.to_database() as proxy:
            proxy.refuse()
            worker = start_worker(DATABASE_URL=proxy.url)
            worker.wait_for_log("The database is not available")

            assert worker.stop() == 0

    def test_old_done_jobs_are_deleted_and_the_others_stay(self, start_worker):
        done = enqueue()
        Job.objects.settle([Succeeded(claim_of(claim_one()))])
        kept = [fail.enqueue("kept").job_id, enqueue(priority=-100, queue_name="unserved")]
        with connections["default"].cursor() as cursor:
            cursor.execute("UPDATE django_pgqueue_job SET finished_at = finished_at - interval '8 days'")
            cursor.execute("UPDATE django_pgqueue_job SET created_at = created_at - interval '9 days'")

        worker = start_worker("--queue", "default").wait_ready()

        wait_until(lambda: not Job.objects.filter(pk=done).exists(), "the old job to be deleted")
        assert set(Job.objects.values_list("pk", flat=True)) == set(kept)
        assert worker.stop() == 0


class TestInvalidFlags:
    @pytest.mark.parametrize(
        ("flags", "message"),
        [
            (["--backend", "nope"], "no backend 'nope'"),
            (["--backend", "immediate"], "needs PgQueueBackend"),
            (["--queue", "emial"], "Unknown queue 'emial'"),
            (["--concurrency", "0"], "from 1 to 10000"),
            (["--grace", "-1"], "from 0 to 86400"),
        ],
    )
    def test_invalid_flag_gives_a_helpful_error(self, flags, message):
        with pytest.raises(CommandError, match=message):
            call_command("runworker", *flags)

    def test_both_names_of_the_command_show_help_with_defaults_and_examples(self, capsys):
        for name in ("runworker", "pgqueue_worker"):
            with pytest.raises(SystemExit):
                call_command(name, "--help")
            text = capsys.readouterr().out
            assert "default: 4" in text
            assert "examples:" in text


def waiting_for(key):
    """Count the tasks that wait for the advisory lock *key*."""
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = %s AND NOT granted", [key]
        )
        return cursor.fetchone()[0]


def a_worker_listens():
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'pgqueue listener%'"
            " AND datname = current_database() AND query !~ 'SET|LISTEN' AND state = 'idle'"
        )
        return cursor.fetchone()[0]
