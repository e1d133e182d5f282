"""The repair routine finds, releases and logs blocked jobs that could run, whatever the cause."""

from collections import defaultdict
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from unittest import mock

import pytest
from django.db import connection
from django.utils import timezone

from django_pgqueue.core.keys import Group
from django_pgqueue.core.outcomes import Failed
from django_pgqueue.db.base import fetch
from django_pgqueue.db.limits import offers, state
from django_pgqueue.db.limits import repair as scans
from django_pgqueue.models import DeferredCall, DependencyCheck, Job, LaneCall, LaneFloor, LaneOffer
from django_pgqueue.worker.maintenance import admission_repair
from django_pgqueue.worker.maintenance.routines import Unfinished
from django_pgqueue.worker.maintenance.session import MaintenanceSession
from tests.support.app.model_tasks import price
from tests.support.app.worker_tasks import leave_mark
from tests.support.database.rows import HOUR, from_now, locked, unchanged, update, without_triggers
from tests.support.features.limits import ERROR, ONE, ORDER, RATE, TWO, admit, distinct, finish_job
from tests.support.features.monitoring import register_fake_worker
from tests.support.helpers import InThread, actor, claim_jobs, claim_one, pausing, run_sql, worker_config
from tests.support.jobs import enqueue, enqueue_in, enqueue_jobs, insert, member
from tests.support.workers.processes import wait_for_mark

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def repair(caplog, monkeypatch):
    """Return a function that runs one pass and returns what it logged."""
    monkeypatch.setattr(admission_repair, "BATCH", 3)
    monkeypatch.setattr(admission_repair, "PAUSE_SECONDS", 1e6)

    def make_pass():
        caplog.clear()
        with closing(MaintenanceSession(worker_config())) as session:
            routine = admission_repair.AdmissionRepair("this", session)
            while routine.repair() < 1e5:
                pass
        return caplog.text

    return make_pass


def test_groups_without_a_check(repair):
    with without_triggers():
        ids = [enqueue(group=Group(f"order:{number}")) for number in range(7)]
    assert admit() == []

    assert "no admission check was pending, in 'order:6', 'order:5', 'order:4'." in repair()
    assert admit() == ids


def test_unused_capacity_beside_a_running_job(repair):
    enqueue(group=TWO)
    claim_one()
    with without_triggers():
        second = enqueue(group=TWO)

    assert TWO.name in repair()
    assert admit() == [second]


def test_a_cursor_that_has_passed_a_job(repair):
    job_id = enqueue(group=ORDER)
    LaneCall.objects.all().delete()
    LaneFloor.objects.create(lane=ORDER.name, rank=0, job_id=job_id + 1)

    assert ORDER.name in repair()
    assert admit() == [job_id]


def test_a_group_that_waits_for_a_deleted_dead_letter(repair):
    first, second = (enqueue(group=ORDER._replace(waits=True)) for _ in range(2))
    finish_job(claim_one().claim, Failed, ERROR)
    admit()
    with without_triggers():
        Job.objects.filter(pk=first).discard()

    assert "no longer failed or held" in repair()
    assert admit() == [second]


def test_lost_offers(repair):
    enqueue(group=TWO._replace(limit=1), queue_name="bulk")
    other = enqueue(group=TWO._replace(limit=1))
    admit()
    LaneOffer.objects.all().delete()

    assert TWO.name in repair()
    admit()
    offers.expire(connection)
    assert claim_one(queue_names=["default"]).id == other


def test_blocked_jobs_without_a_group(repair):
    ids = [enqueue() for _ in range(4)]
    Job.objects.update(status="blocked")

    assert f"that have no key: {ids[0]}, " in repair()
    assert [claim.job_id for claim in claim_jobs(4)] == ids


def test_a_deferred_call_whose_key_is_free(repair):
    price.enqueue(1)
    claim = claim_one().claim
    price.enqueue(2)
    admit()
    with without_triggers():
        finish_job(claim)

    assert "deferred calls whose job key is free: 'a'" in repair()
    assert claim_one().args == "[2]"


class TestBacklog:
    """In each table, many rows need no repair, and those that a scan reaches last do."""

    COUNT, BATCH = 1_000, 40
    TOUCHED_SQL = """
    SELECT sum(seq_tup_read + COALESCE(idx_tup_fetch, 0) + n_tup_ins + n_tup_upd + n_tup_del)
      FROM pg_stat_xact_user_tables WHERE relname ~ '^django_pgqueue'
    """
    ROWS_SQL = """
    UPDATE django_pgqueue_job SET status = 'pending', job_key = id WHERE lane IS NOT NULL;
    CREATE TEMPORARY TABLE live AS SELECT * FROM django_pgqueue_job WHERE lane IS NOT NULL;
    INSERT INTO django_pgqueue_lanefloor (lane, rank, job_id) SELECT lane, 0, id FROM live;
    INSERT INTO django_pgqueue_laneoffer (lane, queue_name, priority) SELECT lane, 'a', 0 FROM live;
    INSERT INTO django_pgqueue_deferredcall (job_id, task_path, job_key, columns)
    SELECT 0, task_path, job_key, '{}' FROM live;
    INSERT INTO django_pgqueue_lanecall (lane, due_at, job_id, claim_version)
    SELECT lane, 'infinity', (SELECT id FROM django_pgqueue_job WHERE status = 'failed'), 1 FROM live;
    DROP TABLE live;

    INSERT INTO django_pgqueue_lanefloor SELECT 'zzz:' || n, 0, 1 FROM generate_series(1, 100) AS n;
    INSERT INTO django_pgqueue_laneoffer (id, lane, queue_name, priority)
    VALUES ('ffffffff-ffff-ffff-ffff-ffffffffffff', 'empty', 'a', 0);
    INSERT INTO django_pgqueue_deferredcall (job_id, task_path, job_key, columns) VALUES (0, 'a', 'free', '{}');
    INSERT INTO django_pgqueue_lanecall (lane, due_at, job_id, claim_version) VALUES ('order:0', 'infinity', 0, 1)
    """

    @pytest.fixture
    def touched(self, repair, monkeypatch):
        """For each scan, the rows that each of its steps has read and written."""
        touched = defaultdict(list)

        def measured(scan, session, *arguments):
            [(before,)] = fetch(session, self.TOUCHED_SQL, {})
            scanned = scan(session, *arguments)
            touched[scan.__name__].append(fetch(session, self.TOUCHED_SQL, {})[0][0] - before)
            return scanned

        monkeypatch.setattr(admission_repair, "BATCH", self.BATCH)
        monkeypatch.setattr(scans, "SCANS", [partial(measured, scan) for scan in scans.SCANS])
        return touched

    @pytest.mark.parametrize("statistics", ["stale", "current"])
    def test_each_step_touches_few_rows_and_the_pass_finds_the_last(self, repair, touched, statistics):
        tables = ", ".join(each._meta.db_table for each in (Job, LaneCall, LaneFloor, LaneOffer, DeferredCall))
        enqueue_in(distinct(20))
        run_sql(f"ANALYZE {tables}; TRUNCATE {tables} CASCADE")
        with without_triggers():
            enqueue_in(distinct(self.COUNT))
            Job.objects.filter(pk=enqueue()).update(status="failed", finished_at=timezone.now())
            run_sql(self.ROWS_SQL)
            Job.objects.filter(pk__in=enqueue_jobs(5 * self.BATCH)).update(status="blocked")
        if statistics == "current":
            run_sql(f"ANALYZE {tables}")

        log = repair()

        assert {name: max(steps) for name, steps in touched.items() if max(steps) > 10 * self.BATCH} == {}
        assert LaneFloor.objects.count() == LaneOffer.objects.count() == self.COUNT
        assert "whose job key is free: 'free'." in log
        assert "no longer failed or held, in 'order:0'." in log
        assert not Job.objects.filter(status="blocked").exists()

    def test_dependency_checks_are_read_a_few_pages_at_a_time(self, repair, touched, monkeypatch):
        monkeypatch.setattr(admission_repair, "BATCH", 2)
        run_sql("INSERT INTO django_pgqueue_dependencycheck (kind, job_id) SELECT 'job', generate_series(1, 2000)")
        oldest = DependencyCheck.objects.create(kind="job", job_id=0, created_at=datetime(2020, 1, 1, tzinfo=UTC))

        repair()

        assert sum(touched["repair_dependencies"]) > 2_000 > 5 * max(touched["repair_dependencies"])
        assert LaneCall.objects.earliest("job_id").job_id == oldest.created_at.timestamp() * 1e6


def test_nothing_is_logged_about_jobs_that_have_to_wait(repair):
    for lane in (ORDER, TWO, RATE, Group("order:stopped", waits=True)):
        for _ in range(4):
            enqueue(group=lane)
    assert repair() == ""
    for job in Job.objects.claim("worker", 10):
        if job.lane == "order:stopped":
            finish_job(job.claim, Failed, ERROR)
    for queue_name in ("paused", "busy"):
        enqueue(group=Group("limit:shared", 1), queue_name=queue_name)
    admit()
    LaneOffer.objects.filter(queue_name="paused").update(made_at="2020-01-01T00:00Z")

    assert repair() == ""


@pytest.mark.parametrize(("seconds_since_seen", "is_mine"), [(0, False), (31, True)])
def test_only_the_newest_live_worker_repairs(repair, seconds_since_seen, is_mine):
    register_fake_worker("this")
    register_fake_worker("newer", seconds_since_seen=seconds_since_seen)
    with without_triggers():
        enqueue(group=ORDER)

    assert bool(repair()) == is_mine


def test_a_worker_repairs_automatically(start_worker):
    with without_triggers():
        leave_mark.using(order_key="customer:7").enqueue("ran")

    worker = start_worker()

    wait_for_mark("ran")
    worker.wait_for_log("WARNING.*Released blocked jobs .* 'order:customer:7'")


@pytest.mark.parametrize(
    "create",
    [
        lambda: member(ONE, lane_state="scheduled"),
        lambda: LaneFloor.objects.create(lane="a", rank=0, job_id=1),
        lambda: LaneOffer.objects.create(lane="a", queue_name="a", priority=0),
    ],
)
def test_a_pass_is_needed_only_if_there_are_rows_that_it_could_repair(create):
    member(ONE, "pending")
    member(ONE, "held", lane_state="first")
    assert not scans.is_needed(connection, "this")

    create()

    assert scans.is_needed(connection, "this")


def test_only_the_unlocked_stops_of_the_scanned_groups_are_restarted():
    def stop(**changes):
        values = {"lane": ORDER.name, "due_at": datetime(9999, 1, 1, tzinfo=UTC), "claim_version": 1}
        return LaneCall.objects.create(**values | changes).pk

    member(ORDER)
    busy, _ = stop(), stop()
    others = [stop(lane="a"), stop(lane="z"), stop(claim_version=None), stop(due_at=from_now(HOUR))]

    with locked(busy, model=LaneCall), unchanged(*others, model=LaneCall):
        assert scans.repair_groups(connection, None, 10).stopped_groups == [ORDER.name]


def test_locked_rows_are_left_for_the_next_pass():
    cursor = LaneFloor.objects.create(lane="a", rank=0, job_id=1).pk
    offer = LaneOffer.objects.create(lane="a", queue_name="a", priority=0).pk

    for scan, model, pk in [
        (scans.delete_cursors, LaneFloor, cursor),
        (scans.delete_offers, LaneOffer, offer),
        (scans.unblock_ungrouped, Job, insert("blocked")),
    ]:
        with locked(pk, model=model), unchanged(pk, model=model):
            scan(connection, None, 10)


def test_unblocked_jobs_join_the_end_of_the_queue_or_wait_until_they_are_due():
    others = [member(ONE), member(ONE, lane_state="first"), insert("held", lane_state="first")]
    others.append(insert("blocked", lane_state="dependencies"))
    due, later = insert("blocked"), insert("blocked", lane_state="scheduled", available_at=from_now(HOUR))
    waiting = enqueue()

    with unchanged(*others):
        assert scans.unblock_ungrouped(connection, None, 2).job_ids == [due, later]

    assert [job.id for job in Job.objects.claim("worker", 10)] == [waiting, due]


def test_a_job_that_is_held_or_joins_a_group_during_the_statement_is_not_unblocked():
    held, grouped = insert("blocked"), insert("blocked")
    with pausing() as pause, actor() as worker:
        pause.stop(worker)
        scan = InThread(lambda: scans.unblock_ungrouped(worker, None, 10))
        pause.wait_for_arrival()
        update(held, status="held")
        update(grouped, lane=ORDER.name)
        pause.go_on()

        assert scan.result().job_ids == []


def test_a_deferred_call_gets_one_check_unless_its_own_key_is_held():
    insert(task_path="a.a", job_key="held")
    insert(task_path="z.z", job_key="free")
    enqueue(group=ORDER)
    with without_triggers():
        for job_key in ("held", "free"):
            DeferredCall.objects.create(job_id=0, task_path="a.a", job_key=job_key, columns={})

    assert [scans.repair_deferred(connection, None, 10).job_keys for _ in range(2)] == [["free"], []]


def test_a_group_with_a_due_check_or_a_running_ordered_job_is_not_read():
    enqueue(group=TWO)
    member(ORDER, "running")
    member(ONE)

    with mock.patch.object(state, "read", wraps=state.read) as read:
        scans.repair_groups(connection, None, 10)

    assert read.call_args.args[1] == [ONE.name]


class TestTheTimeBetweenPasses:
    @pytest.fixture
    def make_pass(self, monkeypatch, clock):
        """Return a function that runs a pass whose steps take *step_seconds*, and returns the time between starts."""
        monkeypatch.setattr(admission_repair, "BATCH", 3)
        monkeypatch.setattr(admission_repair, "GROUPS_PER_PAUSE", 2)
        transaction = MaintenanceSession.transaction

        def make_pass(step_seconds=0.0):
            def slow_transaction():
                clock.now += step_seconds
                return transaction(session)

            began = clock.now
            with mock.patch.object(session, "transaction", slow_transaction):
                while isinstance(pause := routine.repair(), Unfinished):
                    pass
            clock.now += pause
            return pytest.approx(clock.now - began)

        with closing(MaintenanceSession(worker_config())) as session:
            routine = admission_repair.AdmissionRepair("this", session)
            yield make_pass

    def schedule_groups(self, count):
        for number in range(count):
            enqueue(group=Group(f"order:{number}"), run_after=from_now(HOUR))

    @pytest.mark.parametrize(("groups", "seconds"), [(0, 20), (1, 20), (2, 20), (3, 30), (7, 70), (61, 600)])
    def test_it_grows_with_the_number_of_groups(self, make_pass, groups, seconds):
        self.schedule_groups(groups)

        assert [make_pass(), make_pass()] == [seconds, seconds]

    def test_it_shrinks_with_the_number_of_groups(self, make_pass):
        self.schedule_groups(7)
        make_pass()
        Job.objects.exclude(lane="order:0").cancel()

        assert make_pass() == 20

    def test_slow_statements_do_not_extend_it(self, make_pass):
        self.schedule_groups(2)

        assert make_pass(step_seconds=2) == 20

    def test_it_stays_short_while_passes_find_something_to_release(self, make_pass):
        self.schedule_groups(7)
        with without_triggers():
            enqueue(group=Group("order:z"))  # The first step over the groups finds it.

        assert [make_pass(), make_pass()] == [20, 80]

    def test_a_worker_that_is_not_the_newest_keeps_asking_whether_it_is(self, make_pass):
        register_fake_worker("this")
        self.schedule_groups(7)
        make_pass()
        register_fake_worker("newer")

        assert make_pass() == 20
