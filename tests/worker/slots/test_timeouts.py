"""Real workers interrupt tasks that time out, are cancelled, or delay a shutdown."""

import linecache
import re
import signal
import time

import pytest

from django_pgqueue.exceptions import TaskCancelled, TaskTimeout
from django_pgqueue.models import JobAttempt
from django_pgqueue.worker.supervisor.supervisor import MIN_DRAINING_SUSPECTS
from tests.support.app import hung_tasks
from tests.support.app import long_tasks as tasks
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import (
    be_interrupted_with_the_lock,
    hold_shared_queue,
    leave_mark,
    mark_and_wait_for,
    use_shared_queue,
    use_shared_queue_in_time,
)
from tests.support.helpers import row, wait_until
from tests.support.workers.processes import (
    OFTEN,
    RECOVERING,
    barrier,
    cancel_running,
    expire_until_recovered,
    take_over,
    wait_for_mark,
    wait_for_status,
)

pytestmark = pytest.mark.django_db(transaction=True)


def attempts_of(result):
    return list(JobAttempt.objects.filter(job_id=result.job_id).order_by("attempt").values_list("outcome", "counted"))


class TestTimeout:
    @pytest.mark.guarantee("Enforced timeouts")
    @pytest.mark.parametrize(
        ("are_async", "long_tasks"),
        [
            (False, [tasks.loop_for_ever, tasks.query_for_ever]),
            (True, [tasks.sleep_for_ever, tasks.query_for_ever_async]),
        ],
        ids=["sync", "async"],
    )
    def test_timeout_uses_an_attempt_and_the_worker_continues(self, start_worker, are_async, long_tasks):
        """Each attempt is recorded, and the last one makes a dead letter."""
        enqueued = [task.enqueue(task.name) for task in long_tasks]
        worker = start_worker("--concurrency", "2").wait_ready()

        for long in enqueued:
            wait_for_status(long.job_id, "failed")
        leave_mark.enqueue("next")
        wait_for_mark("next")

        assert worker.stop() == 0
        for task, long in zip(long_tasks, enqueued, strict=True):
            assert Mark.objects.filter(note=task.name).count() == 2
            assert attempts_of(long) == [("timeout", True)] * 2
            long.refresh()
            assert [error.exception_class for error in long.errors] == [TaskTimeout] * 2
            assert "timeout of 1 s" in long.errors[0].traceback
            assert f"in {task.name}" in long.errors[0].traceback, "it shows where the time was spent"
            assert row(long.job_id, "last_error") == ("TaskTimeout: The task ran for longer than its timeout of 1 s.",)
        children = len(re.findall(r"Child \d+ is ready", worker.log))
        assert (children == 1) == are_async, "a sync task may have kept a lock, so another child takes over"

    def test_task_that_dismisses_its_interruption_and_returns_succeeds(self, start_worker):
        result = tasks.clean_up_and_return.enqueue("tidy")
        start_worker().wait_ready()

        wait_for_status(result.id, "done")

        result.refresh()
        assert result.return_value == "tidy: The task ran for longer than its timeout."
        assert attempts_of(result) == []

    @pytest.mark.parametrize("task", [tasks.wait_in_c, tasks.hold_the_gil])
    def test_task_stuck_in_c_code_is_killed_without_harming_other_jobs(self, start_worker, task):
        with barrier(61) as lock:
            neighbour = mark_and_wait_for.enqueue("neighbour", 61)
            worker = start_worker("--concurrency", "2", "--grace", "2", LEASE_SECONDS="600").wait_ready()
            wait_for_mark("neighbour")
            stuck = task.enqueue("stuck", 6000)

            worker.wait_for_log(r"(Replacing|Killing) child \d+: the task of job \d+ is still running")
            lock.release()
            wait_for_status(stuck.id, "failed")
            wait_for_status(neighbour.id, "done")
            assert worker.stop() == 0

        assert Mark.objects.filter(note="stuck").count() == 1
        assert attempts_of(stuck) == [("timeout", True)]
        assert row(neighbour.job_id, "attempts") == (1,), "finished first, or given back"
        assert f"{tasks.__file__}" in worker.log, "it shows where the task was"

    @pytest.mark.parametrize("names", ["directly in_a_pool in_its_thread in_a_library", "in_the_loop"])
    def test_task_that_hangs_in_a_network_call_is_reported_with_its_line(self, start_worker, names):
        results = [getattr(hung_tasks, name).using(max_attempts=1).enqueue() for name in names.split()]
        worker = start_worker("--grace", "1", TIMEOUT="2", EMAIL_ADMINS="1")

        for result in results:
            found = worker.wait_for_log(rf"Job {result.job_id} .* timeout of 2 s. .*TIMEOUT.* It was at (\S+):(\d+) ")
            attempt = JobAttempt.objects.get(job=result.job_id)
            assert "client.recv" in linecache.getline(found[1], int(found[2]))
            assert f"{found[1]}:{found[2]}" in attempt.message
            assert f"in {result.task.name}" in attempt.traceback
            assert "secret" not in attempt.traceback
            worker.wait_for_log(rf"line \d+, in {result.task.name}")  # in the email

    @pytest.mark.guarantee("Enforced timeouts")
    def test_stuck_task_without_other_jobs_is_not_waited_for(self, start_worker):
        stuck = tasks.wait_in_c.enqueue("stuck", 6000)
        worker = start_worker("--concurrency", "1", "--grace", "2", LEASE_SECONDS="600").wait_ready()

        wait_for_status(stuck.job_id, "failed")
        leave_mark.enqueue("next")
        wait_for_mark("next")

        assert worker.stop() == 0
        assert attempts_of(stuck) == [("timeout", True)]


class TestInterruption:
    def test_cancelling_a_running_job_interrupts_its_task(self, start_worker):
        """The job stays cancelled."""
        unwanted = tasks.loop_until_interrupted.enqueue("unwanted")
        worker = start_worker("--concurrency", "1", **OFTEN).wait_ready()
        wait_for_mark("unwanted")

        cancel_running(unwanted.id)

        wait_for_mark("unwanted: TaskCancelled")
        leave_mark.enqueue("next")
        wait_for_mark("next")
        assert worker.stop() == 0
        assert row(unwanted.job_id, "status", "attempts") == ("cancelled", 1)
        unwanted.refresh()
        assert [error.exception_class for error in unwanted.errors] == [TaskCancelled]

    def test_lost_claim_interrupts_the_task_and_the_other_worker_runs_it(self, start_worker):
        result = tasks.loop_until_interrupted.enqueue("robbed")
        worker = start_worker("--concurrency", "1", **OFTEN).wait_ready()
        wait_for_mark("robbed")

        take_over(result.job_id)

        wait_for_mark("robbed: ClaimLost")
        leave_mark.enqueue("next")
        wait_for_mark("next")
        assert worker.stop() == 0
        assert row(result.job_id, "status", "claim_version", "claimed_by") == ("running", 7, "another worker")

    def test_end_of_grace_period_interrupts_a_sync_task_and_refunds_its_attempt(self, start_worker):
        result = tasks.loop_until_interrupted.enqueue("long")
        worker = start_worker("--grace", "1", LEASE_SECONDS="600").wait_ready()
        wait_for_mark("long")

        assert worker.stop() == 0

        assert Mark.objects.filter(note="long: Interrupted").count() == 1
        assert row(result.job_id, "status", "attempts", "lease_until") == ("pending", 0, None)
        assert attempts_of(result) == [("released", False)]


class TestLocks:
    """An interrupted task may leave a lock held. Only the jobs that need that lock are run again."""

    def test_shared_queue_is_usable_after_a_timeout(self, start_worker):
        worker = start_worker("--concurrency", "4", "--grace", "2").wait_ready()
        with barrier(61) as lock:
            holder = hold_shared_queue.enqueue("holder", 61)
            wait_for_mark("holder")
            late = use_shared_queue_in_time.enqueue("late")
            wait_for_mark("late")
            is_over = time.monotonic() + 1.5
            wait_until(lambda: time.monotonic() > is_over, "the timeout to pass")
            lock.release()

        wait_for_status(late.id, "failed")
        later = [use_shared_queue.enqueue("later") for _ in range(8)]
        for job in (holder, *later):
            wait_for_status(job.id, "done")

        assert worker.stop() == 0
        assert row(holder.job_id, "attempts", "claim_version") == (1, 1)

    def test_other_jobs_finish_and_those_blocked_on_the_lock_are_released(self, start_worker):
        worker = start_worker("--concurrency", "4", "--grace", "2", **OFTEN).wait_ready()
        first = worker.child_pid
        interrupted = be_interrupted_with_the_lock.enqueue("interrupted")
        wait_for_mark("interrupted")
        stuck = use_shared_queue.enqueue("stuck")
        wait_for_mark("stuck")
        with barrier(62) as lock:
            healthy = mark_and_wait_for.enqueue("healthy", 62)
            wait_for_mark("healthy")

            cancel_running(interrupted.id)
            worker.wait_for_log(rf"Child {first} stopped claiming because .*; starting a replacement")
            for _ in range(4):
                wait_for_status(use_shared_queue.enqueue("later").job_id, "done")

            assert row(healthy.job_id, "status", "attempts") == ("running", 1)
            assert "blocked on locks" not in worker.log
            lock.release()
        wait_for_status(healthy.id, "done")
        wait_for_status(stuck.id, "done")

        assert worker.stop() == 0
        assert row(healthy.job_id, "attempts", "claim_version") == (1, 1)
        assert attempts_of(stuck) == [("released", False)]
        assert row(stuck.job_id, "attempts") == (1,)
        assert Mark.objects.filter(note="later", made_by=str(first)).count() == 0

    @pytest.mark.slow
    def test_many_timeouts_start_a_bounded_number_of_processes(self, start_worker):
        """A long job keeps each child alive. The last one gets no replacement, so it keeps claiming."""
        most = MIN_DRAINING_SUSPECTS + 1
        worker = start_worker("--concurrency", "9")
        with barrier(64):
            for wave in range(1, most + 1):
                wait_until(lambda wave=wave: worker.log.count(" is ready") >= wave, "the next child")
                mark_and_wait_for.enqueue("long", 64)
                wait_for_mark("long", wave)

                for job_id in tasks.time_out_once.enqueue_many([["late"]] * 8):
                    wait_for_status(job_id, "failed")
            wait_for_status(leave_mark.enqueue("next").job_id, "done")

            assert len(worker.children()) == worker.log.count(" is ready") == most
        wait_for_mark("long ended", most)
        assert set(JobAttempt.objects.values_list("outcome", flat=True)) == {"timeout"}


class TestUnresponsiveProcesses:
    """A busy process is left alone, a hung one is replaced, and a suspended one loses its leases."""

    @pytest.mark.slow
    def test_job_that_keeps_a_process_busy_for_ten_leases_runs_once(self, start_worker):
        """The lease is 3 s, the jobs take 30 s, and a second worker would take them if they were lost."""
        jobs = [
            tasks.hold_the_gil_without_a_limit.enqueue("gil", 30),
            tasks.loop_for.enqueue("loop", 30),
            tasks.block_the_event_loop_for.enqueue("event loop", 30),
        ]
        worker = start_worker("--concurrency", "1", "--processes", "3", LEASE_SECONDS="3").wait_ready()
        for note in ("gil", "loop", "event loop"):
            wait_for_mark(note)
        watching = start_worker("--concurrency", "3", LEASE_SECONDS="3").wait_ready()

        for job in jobs:
            wait_for_status(job.id, "done")

        assert [row(job.job_id, "attempts", "claim_version") for job in jobs] == [(1, 1)] * 3
        assert Mark.objects.count() == 3
        assert worker.stop() == 0
        assert watching.stop() == 0
        warnings = [line for line in (worker.log + watching.log).splitlines() if " WARNING " in line]
        assert warnings and all("The event loop has been blocked" in line for line in warnings), warnings

    @pytest.mark.slow
    def test_child_with_a_hung_control_loop_is_replaced_and_its_job_released(self, start_worker):
        result = tasks.wedge_the_control_loop.using(max_attempts=2).enqueue("wedge")
        worker = start_worker("--concurrency", "2", LEASE_SECONDS="600").wait_ready()

        worker.wait_for_log(r"Killing child \d+: its control loop has been stalled for 3\d s")
        wait_for_status(result.id, "done")

        assert worker.stop() == 0
        assert row(result.job_id, "attempts") == (1,)
        assert attempts_of(result) == [("released", False)]

    def test_suspended_child_loses_its_leases_and_its_late_writes_are_ignored(self, start_worker):
        with barrier(62) as lock:
            result = mark_and_wait_for.enqueue("slow", 62)
            first = start_worker("--concurrency", "1", **RECOVERING).wait_ready()
            wait_for_mark("slow")
            first.signal_child(signal.SIGSTOP)
            second = start_worker("--concurrency", "1", **RECOVERING).wait_ready()

            expire_until_recovered(result.id)
            wait_for_mark("slow", 2)  # the first worker's supervisor may have recovered it
            first.signal_child(signal.SIGCONT)
            first.wait_for_log(rf"claim of job {result.job_id} \(version 1\) is lost")
            lock.release()
            wait_for_status(result.id, "done")
            leave_mark.enqueue("next")
            wait_for_mark("next")

        assert row(result.job_id, "attempts", "status") == (2, "done")
        assert attempts_of(result) == [("lost", True)]
        assert first.stop() == second.stop() == 0

    @pytest.mark.guarantee("One owner per job")
    def test_worker_suspended_beyond_its_lease_runs_nothing_a_third_time(self, start_worker):
        """Its job runs twice, its late outcome is ignored, and its children are not killed as hung."""
        with barrier(63) as lock:
            result = mark_and_wait_for.enqueue("slow", 63)
            first = start_worker("--concurrency", "1", **RECOVERING).wait_ready()
            wait_for_mark("slow")
            first.signal_all(signal.SIGSTOP)
            second = start_worker("--concurrency", "1", **RECOVERING).wait_ready()
            expire_until_recovered(result.job_id)
            wait_for_mark("slow", 2)
            lock.release()
            wait_for_status(result.job_id, "done")

            first.signal_all(signal.SIGCONT)
            first.wait_for_log(rf"claim of job {result.job_id} \(version 1\) is lost")
            leave_mark.enqueue("next")
            wait_for_mark("next")

        assert row(result.job_id, "attempts", "claim_version", "status") == (2, 3, "done")
        assert Mark.objects.filter(note="slow").count() == 2
        assert first.stop() == second.stop() == 0
        assert not re.search("killing|killed", first.log, re.IGNORECASE)


class TestMemory:
    def test_child_over_the_memory_limit_is_replaced_after_its_job(self, start_worker):
        worker = start_worker("--concurrency", "1", "--max-memory", "300").wait_ready()
        large = tasks.take_memory.enqueue("large", 400)
        wait_for_status(large.id, "done")
        worker.wait_for_log(r"uses \d+ MB, more than --max-memory allows")

        leave_mark.enqueue("next")
        wait_for_mark("next")

        first, second = re.findall(r"Child (\d+) is ready", worker.log)
        assert first != second
        assert Mark.objects.get(note="next").made_by == second
        assert worker.stop() == 0
        assert " ERROR " not in worker.log


def test_jobs_waiting_behind_a_stuck_one_are_released(start_worker):
    """A child that is being replaced releases the jobs that it has not started."""
    stuck = tasks.wait_in_c.enqueue("stuck", 6000)
    worker = start_worker("--concurrency", "1", "--grace", "2", LEASE_SECONDS="600").wait_ready()
    wait_for_mark("stuck")
    others = [leave_mark.enqueue(f"other {number}") for number in range(20)]

    wait_until(lambda: Mark.objects.filter(note__startswith="other").count() == 20, "the others to run")

    wait_for_status(stuck.id, "failed")
    assert {row(other.job_id, "attempts") for other in others} == {(1,)}
    assert worker.stop() == 0
