"""Unstarted jobs that are released during a backlog keep their place, which is behind the other children's cursors."""

import pytest
from django.core.management import call_command

from django_pgqueue.core.keys import Group
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.limits import admission
from django_pgqueue.models import Job
from django_pgqueue.worker.child.limit_updater import LimitUpdater
from django_pgqueue.worker.claiming import cursors, scanner
from django_pgqueue.worker.ipc.protocol import RefreshPauses
from tests.support.features.limits import distinct
from tests.support.helpers import actor, run_sql
from tests.support.jobs import enqueue, enqueue_in, enqueue_jobs

pytestmark = pytest.mark.django_db(transaction=True)


def make_old():
    run_sql(
        "UPDATE django_pgqueue_job SET available_at = now() - interval '1 day' + (id - %s) * interval '2 s'",
        [Job.objects.earliest("id").id],
    )


def hold(driver, count):
    """Make a child claim the first *count* jobs, and start four."""
    driver.loop.max_jobs = count
    driver.expect_short_jobs()
    driver.run_until(lambda: len(driver.ids_in_flight) == count)
    for _ in range(4):
        driver.begin_task(lambda reason: None)
    return driver


def stall(driver):
    driver.clock.now += 0.5
    driver.run_until(lambda: len(driver.ids_in_flight) == 4)


def run_until_done(driver, count):
    driver.run_until(lambda: driver.finish_all() or Job.objects.filter(status="done").count() == count)


@pytest.fixture
def backlog():
    ids = enqueue_jobs(20)
    make_old()
    return ids


@pytest.fixture
def blocked_vacuum(monkeypatch):
    """Scans cover only the last second, and the slices of older entries never reach the released jobs."""
    monkeypatch.setattr(scanner.Lookback, "record_scan", lambda lookback, *times: setattr(lookback, "seconds", 1.0))
    monkeypatch.setattr(scanner.Lookback, "is_slice_due", lambda lookback: False)
    monkeypatch.setattr(cursors, "OVERLAP_JOBS", 1)


@pytest.mark.parametrize("cause", ["stall", "stop", "drain", "interruption", "pause", "stall without a connection"])
def test_released_jobs_are_the_next_to_start(make_driver, backlog, cause):
    driver = hold(make_driver(), 10)

    match cause:
        case "stall":
            driver.clock.now += 0.5
        case "stop":
            driver.child.stop(10.0)
        case "drain":
            driver.claim_table.set_vitals(drain_requested_at=1.0)
        case "interruption":
            driver.slots.is_suspect = True
        case "pause":
            driver.clock.now += 0.15  # A scan is allowed again, but wouldn't see the paused backlog.
            call_command("pgqueue", "pause", "default")
            driver.child.obey(RefreshPauses())
        case "stall without a connection":
            driver.end_connection()
            driver.clock.now += 0.5
    driver.run_until(lambda: len(driver.ids_in_flight) == 4)

    run_sql("DELETE FROM django_pgqueue_pause")
    assert [(job.id, job.attempts) for job in Job.objects.claim("other", 20)] == [(each, 1) for each in backlog[4:]]


def test_claiming_released_jobs_again_does_not_delay_the_scan_for_urgent_ones(make_driver, backlog, clock):
    scans = scanner.Scanner(Queues())
    with actor() as connection:
        scans.scan(connection)
    jobs = [job.row for job in hold(make_driver(), 10).loop.jobs]
    scans.claimed(jobs, 10, took=0.05)

    scans.cursors.released(jobs[4])
    scans.claimed(jobs[4:], 6, took=0.05)

    clock.now += 0.5
    assert scans.throttle.must_scan()


def test_a_busy_child_goes_back_to_the_jobs_that_another_has_released(make_driver, backlog):
    first, second = hold(make_driver(), 10), make_driver()
    second.run_once()
    second.finish_all()
    second.run_once()

    stall(first)
    second.finish_all()
    second.run_once()

    assert second.ids_in_flight >= set(backlog[4:8])


@pytest.mark.parametrize("is_burst", [False, True])
@pytest.mark.parametrize("has_backlog_ended", [False, True])
def test_no_job_waits_for_a_poll_if_its_child_stops_while_vacuum_is_blocked(
    make_driver, backlog, blocked_vacuum, has_backlog_ended, is_burst
):
    first, second = hold(make_driver(), 10), make_driver(burst=is_burst, concurrency=1)
    run_until_done(second, 10 if has_backlog_ended else 2)
    if has_backlog_ended:
        second.run_until(lambda: second.claimer.is_idle)

    stall(first)
    first.child.stop(10.0)
    second.wake()
    second.run_until(lambda: second.finish_all() or (second.claimer.is_idle and not second.claims_in_flight))

    assert Job.objects.filter(status="done").count() == 16


def test_no_job_waits_for_a_poll_after_a_resume_while_vacuum_is_blocked(make_driver, backlog, blocked_vacuum):
    call_command("pgqueue", "pause", "default")
    second = make_driver(concurrency=1)
    second.run_until(lambda: second.claimer.is_idle)
    call_command("pgqueue", "resume", "default")
    first = hold(make_driver(), 10)
    second.child.obey(RefreshPauses())
    run_until_done(second, 2)

    stall(first)
    second.run_until(lambda: second.finish_all() or (second.claimer.is_idle and not second.claims_in_flight))

    assert Job.objects.filter(status="done").count() == 16


def test_another_queues_backlog_hides_no_job_from_an_idle_worker(make_driver, backlog, blocked_vacuum):
    first, second = hold(make_driver(), 10), make_driver(queues=Queues(("default",)))
    run_until_done(second, 10)
    second.run_until(lambda: second.claimer.is_idle)
    enqueue(queue_name="email")

    stall(first)
    second.wake()

    run_until_done(second, 16)


@pytest.mark.parametrize(
    "groups",
    [distinct(10), [Group("limit:a", limit=10)] * 10, [Group("limit:a", limit=100, rate=10, seconds=3_600.0)] * 10],
    ids=["ordered", "limited", "rate"],
)
def test_released_jobs_of_a_group_start_again_within_its_limit(make_driver, monkeypatch, groups):
    monkeypatch.setattr(LimitUpdater, "scan_soon", lambda updater: None)  # The task's code has no rate limit.
    ids = enqueue_in(groups * 2)
    make_old()
    first, second = hold(make_driver(), 10), make_driver(concurrency=20)
    plain = enqueue()  # a backlog
    with actor() as other, other.transaction():
        admission.set_cursors(other, list({group.name for group in groups}))

    stall(first)
    second.run_until(lambda: second.claimer.is_idle)

    assert second.ids_in_flight == {*ids[4:10], plain}
