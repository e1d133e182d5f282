"""Real workers on a network that drops replies, resets or blackholes connections. No process or job is lost."""

import re

import pytest

from django_pgqueue.models import Job, JobAttempt
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import fail_once_and_wait, leave_mark, mark_and_wait_for
from tests.support.helpers import PATIENCE_SECONDS, row, run_sql, wait_until
from tests.support.servers.proxy import Proxy
from tests.support.workers.processes import OFTEN, PipeControlledJob, barrier, expire_leases, listener

pytestmark = pytest.mark.django_db(transaction=True)

CLAIM = r"SET status = 'running'"
ENDED_LEASES = "SELECT count(*) FROM django_pgqueue_job WHERE lease_until < clock_timestamp()"
RENEWAL = r"SET lease_until = clock_timestamp\(\)"


def wait_for_status(job_id, status):
    wait_until(lambda: row(job_id, "status") == (status,), f"job {job_id} to be {status}")


@pytest.fixture
def start_behind(start_worker, proxy):
    """Start a worker behind the proxy."""
    return lambda *flags, **environment: start_worker(*flags, DATABASE_URL=proxy.url, **environment).wait_ready()


class TestUnknownOutcomes:
    """The COMMIT succeeded, but the client does not know that."""

    def test_claim_is_released_and_its_attempt_refunded(self, proxy, start_behind):
        worker = start_behind()
        child = worker.child_pid
        lost = proxy.drop_commit_reply(CLAIM)

        job_id = leave_mark.enqueue("claimed in doubt").job_id

        lost.wait(PATIENCE_SECONDS)
        wait_for_status(job_id, "done")
        # Claimed, released by the child itself long before the lease ends, and claimed once more.
        assert row(job_id, "attempts", "claim_version") == (1, 3)
        assert Mark.objects.count() == 1
        assert "Released 1 job(s) whose claim was never confirmed" in worker.log
        assert worker.child_pid == child
        assert worker.stop() == 0

    def test_success_is_written_once(self, proxy, start_behind):
        with barrier(61) as lock:
            job_id = mark_and_wait_for.enqueue("finalized in doubt", 61).job_id
            worker = start_behind()
            wait_until(Mark.objects.exists, "the task")
            lost = proxy.drop_commit_reply("'done'")

            lock.release()
            lost.wait(PATIENCE_SECONDS)

        leave_mark.enqueue("next")
        wait_until(lambda: Job.objects.filter(status="done").count() == 2, "the next job")
        assert worker.stop() == 0
        assert row(job_id, "status", "attempts", "claim_version") == ("done", 1, 1)
        assert Mark.objects.filter(note="finalized in doubt").count() == 1
        assert not re.search("is lost|Recovered|Released", worker.log)

    def test_a_retry_is_written_once(self, proxy, start_behind):
        """The retry has a delay, or the same transaction might claim the job again."""
        worker = start_behind()
        lost = proxy.drop_commit_reply("INSERT INTO django_pgqueue_jobattempt")

        job_id = fail_once_and_wait.enqueue("retried in doubt").job_id

        lost.wait(PATIENCE_SECONDS)
        wait_for_status(job_id, "done")
        assert row(job_id, "attempts") == (2,)
        assert list(JobAttempt.objects.values_list("attempt", "outcome", "counted")) == [(1, "error", True)]
        assert Mark.objects.filter(note="retried in doubt").count() == 2
        assert worker.stop() == 0
        assert "is lost" not in worker.log

    def test_a_renewal_is_sent_again(self, proxy, start_behind):
        with barrier(62) as lock:
            job_id = mark_and_wait_for.enqueue("renewed in doubt", 62).job_id
            worker = start_behind(**OFTEN)
            wait_until(Mark.objects.exists, "the task")

            for _ in range(3):
                proxy.drop_commit_reply(RENEWAL).wait(PATIENCE_SECONDS)
            renewed = row(job_id, "lease_until")
            wait_until(lambda: row(job_id, "lease_until") > renewed, "the next renewal")
            lock.release()
            wait_for_status(job_id, "done")

        assert row(job_id, "attempts", "claim_version") == (1, 1)
        assert worker.stop() == 0
        assert not re.search("is lost|Recovered", worker.log)


class TestCut:
    @pytest.mark.guarantee("Automatic recovery")
    def test_temporarily_refused_connections_cost_no_process_or_job(self, proxy, start_behind, tmp_path):
        worker = start_behind(**OFTEN)
        child = worker.child_pid
        running = PipeControlledJob(tmp_path)

        proxy.refuse()
        running.finish()
        worker.wait_for_log("The database is not available")
        proxy.forward()

        leave_mark.enqueue("after")
        wait_until(lambda: Job.objects.filter(status="done").count() == 2, "both jobs")
        running.assert_ran_once()
        assert worker.child_pid == child
        assert worker.stop() == 0
        assert worker.log.count("is not available") == 1
        assert worker.log.count("is available again") == 1
        assert "lost" not in worker.log

    @pytest.mark.slow
    def test_lease_that_expired_during_a_shared_outage_is_not_recovered(self, start_worker, tmp_path):
        """The first worker to reconnect gives the others time to renew."""
        with Proxy.to_database() as network, Proxy.to_database() as other_network:
            worker = start_worker(DATABASE_URL=network.url, **OFTEN).wait_ready()
            running = PipeControlledJob(tmp_path)
            other = start_worker(DATABASE_URL=other_network.url, **OFTEN).wait_ready()
            network.refuse()
            other_network.refuse()
            for each in (worker, other):
                each.wait_for_log("The database is not available")
            expire_leases()

            other_network.forward()
            other.wait_for_log("The database is available again")
            network.forward()
            wait_until(lambda: run_sql(ENDED_LEASES) == [(0,)], "the lease to be renewed")
            assert row(running.id, "status", "claim_version") == ("running", 1)

            running.finish()
            wait_for_status(running.id, "done")
            running.assert_ran_once()
            assert worker.stop() == other.stop() == 0
        assert "Recovered" not in worker.log + other.log


@pytest.mark.slow
class TestHalfOpen:
    """Traffic is dropped without any error from the kernel, so only our own timeouts help."""

    def test_unanswered_claim_is_released(self, proxy, start_behind):
        worker = start_behind()
        child = worker.child_pid
        lost = proxy.drop_commit_reply(CLAIM, silently=True)

        job_id = leave_mark.enqueue("swallowed").job_id

        lost.wait(PATIENCE_SECONDS)
        wait_for_status(job_id, "done")
        assert row(job_id, "attempts", "claim_version") == (1, 3)
        assert Mark.objects.count() == 1
        assert worker.child_pid == child
        assert worker.stop() == 0

    def test_worker_with_a_running_job_recovers(self, proxy, start_behind, tmp_path):
        worker = start_behind(LEASE_SECONDS="12", POLL_SECONDS="600")
        child = worker.child_pid
        running = PipeControlledJob(tmp_path)
        [old_pid, *_] = wait_until(listener, "a listener")

        proxy.blackhole()
        running.finish()
        leave_mark.enqueue("missed")
        worker.wait_for_log("The database is not available")
        proxy.forward()

        wait_until(lambda: Job.objects.filter(status="done").count() == 2, "both jobs")
        running.assert_ran_once()
        # The listener must have reconnected too, because the next poll is in ten minutes.
        wait_until(lambda: (listener() or (old_pid,))[0] != old_pid, "the new listener")
        leave_mark.enqueue("notified")
        wait_until(lambda: Job.objects.filter(status="done").count() == 3, "the job that was announced")
        assert worker.child_pid == child
        assert worker.stop() == 0
        assert "lost" not in worker.log
        assert len(worker.log.splitlines()) < 15
