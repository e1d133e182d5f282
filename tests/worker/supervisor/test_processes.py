"""Several children in one worker: they share the work, wake each other, and are replaced one by one."""

import os
import re
import signal

import pytest

from django_pgqueue.models import Job
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import leave_mark, mark_and_wait_for
from tests.support.helpers import row, wait_until
from tests.support.workers.processes import barrier

pytestmark = pytest.mark.django_db(transaction=True)


def wait_for_marks(prefix, count):
    wait_until(lambda: Mark.objects.filter(note__startswith=prefix).count() >= count, f"{count} marks {prefix!r}")


def wait_for_children(worker, count):
    worker.wait_for_log(rf"(Child \d+ is ready[\s\S]*){{{count}}}")


@pytest.mark.direct("needs notifications")
def test_child_with_more_jobs_than_slots_wakes_another(start_worker):
    """Neither polls within the test."""
    worker = start_worker("--processes", "3", "--concurrency", "1", POLL_SECONDS="600")
    wait_for_children(worker, 3)
    with barrier(32):
        mark_and_wait_for.enqueue_many([[f"more {number}", 32] for number in range(3)])

        wait_for_marks("more", 3)

        assert len(set(Mark.objects.values_list("made_by", flat=True))) == 3
        worker.signal(signal.SIGTERM)


@pytest.mark.direct("needs notifications")
def test_job_notified_to_a_busy_worker_runs_when_a_slot_is_free(start_worker):
    worker = start_worker("--processes", "2", "--concurrency", "1", POLL_SECONDS="600")
    wait_for_children(worker, 2)
    with barrier(33) as lock:
        mark_and_wait_for.enqueue("busy 1", 33)
        wait_for_marks("busy", 1)
        for number in range(5):
            leave_mark.enqueue(f"idle {number}")
            wait_for_marks(f"idle {number}", 1)  # in the other child

        mark_and_wait_for.enqueue("busy 2", 33)
        wait_for_marks("busy", 2)
        leave_mark.enqueue("next")
        lock.release()

        wait_for_marks("next", 1)
    assert worker.stop() == 0


def test_killed_child_is_replaced_and_the_others_continue(start_worker):
    worker = start_worker("--processes", "2", "--concurrency", "1")
    wait_for_children(worker, 2)
    with barrier(35) as lock:
        for number in range(2):
            mark_and_wait_for.enqueue(f"pair {number}", 35)
        wait_for_marks("pair", 2)
        victim, survivor = Mark.objects.order_by("pk")

        os.kill(int(victim.made_by), signal.SIGKILL)
        wait_for_children(worker, 3)
        lock.release()

        wait_until(lambda: Mark.objects.filter(note=f"{survivor.note} ended").exists(), "the survivor")
    wait_until(lambda: Job.objects.filter(status="pending", attempts=1).exists(), "the crashed job")
    wait_until(lambda: Job.objects.filter(status="done", attempts=1).count() == 1, "the survivor's job to be finalized")
    assert worker.process.poll() is None
    assert worker.stop() == 0


def test_child_is_replaced_after_max_jobs(start_worker):
    for number in range(10):
        leave_mark.enqueue(f"{number}")

    worker = start_worker("--burst", "--concurrency", "2", "--max-jobs", "5")

    assert worker.wait() == 0
    pids = list(Mark.objects.values_list("made_by", flat=True))
    assert sorted(pids.count(pid) for pid in set(pids)) == [5, 5]
    assert worker.log.count("exited; starting a replacement") == 2
    assert set(Job.objects.values_list("status", "attempts")) == {("done", 1)}
    assert "died" not in worker.log


@pytest.mark.parametrize("end", ["orderly", "killed"])
def test_retiring_child_with_a_long_job_is_replaced_while_it_drains(start_worker, end):
    """Otherwise nothing else would run until that job finished."""
    with barrier(36) as lock:
        worker = start_worker("--concurrency", "2", "--max-jobs", "3").wait_ready()
        long = mark_and_wait_for.enqueue("long", 36).job_id
        wait_for_marks("long", 1)
        leave_mark.enqueue_many([[f"short {number}"] for number in range(7)])
        wait_for_marks("short", 7)
        wait_until(lambda: Job.objects.exclude(status="done").count() == 1, "the short ones to be finalized")
        assert row(long, "status", "attempts") == ("running", 1)
        first = int(re.findall(r"Child (\d+) stopped claiming", worker.log)[0])
        if end == "killed":
            os.kill(first, signal.SIGKILL)
            wait_until(lambda: row(long, "status") == ("pending",), "the end of its claim")
        lock.release()

    if end == "orderly":
        wait_until(lambda: row(long, "status", "attempts") == ("done", 1), "the long one")
    worker.wait_for_log(rf"Child {first} exited")
    assert worker.stop() == 0
    assert (" ERROR " in worker.log) == (end == "killed")


def test_a_burst_of_several_children_ends_when_nothing_is_left(start_worker):
    leave_mark.enqueue_many([[f"{number}"] for number in range(200)])

    assert start_worker("--burst", "--processes", "2").wait() == 0

    assert Mark.objects.count() == 200
    assert set(Job.objects.values_list("status", "attempts")) == {("done", 1)}


def test_worker_gives_up_once_when_several_children_cannot_start(start_worker):
    worker = start_worker("--processes", "2", BREAK_CHILD="1")

    assert worker.wait() == 1

    assert worker.log.count("giving up") == 1
