"""Every routine is bounded, takes turns and reports its failure. A burst runs each once."""

from contextlib import ExitStack
from datetime import timedelta
from itertools import pairwise

import psycopg
import pytest
from django.db import connection
from django.utils import timezone
from prometheus_client import CollectorRegistry

from django_pgqueue.db import pruning
from django_pgqueue.models import Effect, Job, JobAttempt, JobDependency, LaneFloor, Worker
from django_pgqueue.monitoring import doctor
from django_pgqueue.monitoring.prometheus import StatsCollector
from django_pgqueue.problems import find_problems
from django_pgqueue.worker.maintenance import routines
from django_pgqueue.worker.maintenance.recovery import CONFIRM_SECONDS
from django_pgqueue.worker.maintenance.routines import Batch
from tests.support.features.monitoring import run_checks
from tests.support.features.schedules import make_schedule, make_tick
from tests.support.helpers import backend, claim_jobs, job_trigger, row, run_sql, second_connection, sql
from tests.support.jobs import enqueue, enqueue_jobs
from tests.support.workers.maintenance import SteppedMaintenance, stepped_maintenance

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

ROUTINES = [routine.name for routine in SteppedMaintenance()._routines]
HOUR = timedelta(hours=1)


@pytest.fixture
def start(clock):
    with ExitStack() as stack:
        yield lambda **changes: stack.enter_context(stepped_maintenance(**{"retention": 60.0} | changes))


def change(ids, **columns):
    Job.objects.filter(pk__in=ids).update(**columns)
    return ids


def old_jobs(count):
    long_ago = timezone.now() - timedelta(days=30)
    return change(enqueue_jobs(count), status="done", created_at=long_ago, finished_at=long_ago)


def lost_jobs(count, ago=HOUR):
    ids = enqueue_jobs(count, queue_name="slow")
    claim_jobs(count, queue_names=["slow"])
    return change(ids, lease_until=timezone.now() - ago)


def expired_jobs(count):
    return change(enqueue_jobs(count), expires_at=timezone.now() - HOUR)


def problems(prefix):
    return [problem for problem in find_problems() if problem.kind.startswith(prefix)]


def metric(name, routine):
    registry = CollectorRegistry()
    registry.register(StatsCollector())
    return registry.get_sample_value(name, {"routine": routine})


def test_with_a_backlog_for_every_routine_each_makes_progress_and_a_schedule_keeps_running(start, clock):
    count = 3_000
    old, lost, expired = old_jobs(count), lost_jobs(count), expired_jobs(count)
    blocked = change(enqueue_jobs(count), status="blocked")
    run_sql(
        "INSERT INTO django_pgqueue_effect (key, status, token, error, held_jobs, began_at)"
        " SELECT n, 'happened', '', '', '[]', now() - interval '1 year' FROM generate_series(1, %s) AS n",
        [count],
    )
    make_schedule(every_seconds=1, missed="all", overlap=True, queue_name="email")
    backlogs = {
        "pruning": Job.objects.filter(pk__range=(old[0], old[-1])),
        "recovery": Job.objects.filter(pk__range=(lost[0], lost[-1]), status="running"),
        "expiry": Job.objects.filter(pk__range=(expired[0], expired[-1]), status="pending"),
        "admission repair": Job.objects.filter(pk__range=(blocked[0], blocked[-1]), status="blocked"),
        "effect pruning": Effect.objects.all(),
    }
    maintenance = start()
    schedules = maintenance.routine("schedules")
    for _ in range(3):  # Reconciling takes two steps, and a tick that falls due between them takes a third.
        schedules.run()
    make_tick("by hand", ago=HOUR)  # so that a tick is always due, however fast the test runs

    def take_time(routine, run):
        def run_slowly():
            clock.now += routine.batch.rows / 1_000 * (routine.name in backlogs)  # a millisecond per row
            return run()

        routine.run = run_slowly

    for routine in maintenance._routines:
        take_time(routine, routine.run)
    maintenance.run_for(4)  # the batches adapt
    ticks, times = Job.objects.filter(queue_name="email"), []
    before, ticks_before = {name: rows.count() for name, rows in backlogs.items()}, ticks.count()
    while len(times) < 5:
        maintenance.steps.clear()
        maintenance.run_until(lambda: "schedules" in maintenance.steps)
        times.append(clock.now)

    assert [name for name, rows in backlogs.items() if not 0 < rows.count() < before[name]] == []
    assert ticks.count() == ticks_before + 5
    assert max(later - earlier for earlier, later in pairwise(times)) < 1


def test_a_long_scan_of_the_repair_takes_turns_with_the_other_routines(start):
    run_sql("INSERT INTO django_pgqueue_lanefloor (lane, rank, job_id) SELECT generate_series(1, 2000), 0, 1")
    expired_jobs(3)
    maintenance = start(burst=True)
    maintenance.routine("expiry").batch.rows = maintenance.routine("expiry").batch.largest = 1

    maintenance.run_until(lambda: LaneFloor.objects.count() < 2_000)
    assert LaneFloor.objects.count() == 1_500
    maintenance.run_until(lambda: not Job.objects.filter(status="pending").exists())
    assert LaneFloor.objects.exists()
    maintenance.run_burst()
    assert not LaneFloor.objects.exists()


def test_heartbeats_come_before_routines_that_have_waited_longer(start, clock):
    maintenance = start()
    maintenance.run_for(1)
    clock.now += 100
    maintenance.steps.clear()

    maintenance._step()

    assert maintenance.steps == ["heartbeat"]


ERRORS = [
    RuntimeError("broken"),
    psycopg.errors.QueryCanceled("broken"),
    psycopg.errors.LockNotAvailable("broken"),
    psycopg.errors.InsufficientPrivilege("broken"),
    psycopg.errors.DiskFull("broken"),  # looks like an outage
]
# A worker that can't report is noticed by its silence.
FAILURES = [(name, ERRORS[0]) for name in ROUTINES if name != "worker report"]
FAILURES += [("pruning", error) for error in ERRORS[1:]] + [("schedules", ERRORS[3])]
FAILURES[1:] = [pytest.param(*each, marks=pytest.mark.system) for each in FAILURES[1:]]


@pytest.mark.parametrize(("name", "error"), FAILURES, ids=lambda value: getattr(value, "sqlstate", None) or str(value))
def test_a_routine_that_keeps_failing_is_reported_until_it_works(start, caplog, monkeypatch, name, error):
    monkeypatch.setattr(routines, "FAILING_AFTER_SECONDS", 3)
    maintenance = start(burst=False)
    routine = maintenance.routine(name)
    working = routine.run
    routine.run = lambda: (_ for _ in ()).throw(error)
    expired = expired_jobs(1)

    maintenance._do(routine)
    maintenance.run_until(lambda: routine.problem)
    maintenance.run_for(1)

    [problem] = problems("failing_routine")
    text = f"{type(error).__name__}: broken"
    assert problem.text == f"The maintenance routine {name!r} of worker stepped:1 keeps failing: {text}."
    assert [each.getMessage() for each in caplog.records if each.levelname == "ERROR"] == [
        f"The maintenance routine {name!r} keeps failing: {text}"
    ]
    assert metric("pgqueue_failing_routines", name) == 1
    assert row(*expired, "status") == ("pending" if name in ("expiry", "pause poll") else "cancelled",)

    routine.run, routine.next_at = working, 0
    maintenance.run_for(1)
    assert problems("failing_routine") == []


def test_a_locked_table_becomes_a_problem_in_doctor_and_health(start, monkeypatch):
    monkeypatch.setattr(routines, "FAILING_AFTER_SECONDS", 0)
    maintenance = start()
    with second_connection() as other:
        sql(other, "BEGIN; LOCK django_pgqueue_jobattempt IN SHARE MODE")
        for _ in range(2):
            maintenance._do(maintenance.routine("pruning"))
    maintenance._do(maintenance.routine("worker report"))

    assert "failing_routine" in [problem.kind for problem in doctor.examine("default")]
    assert "'pruning' of worker stepped:1 keeps failing: LockNotAvailable" in run_checks()["maintenance"].message


def test_an_outage_is_no_failure_of_any_routine(start, monkeypatch):
    maintenance = start()
    with monkeypatch.context() as patch:
        patch.setattr(maintenance.session, "_connect", lambda *args: (_ for _ in ()).throw(psycopg.OperationalError()))
        maintenance.run_for(300)

    assert [routine.name for routine in maintenance._routines if routine.problem] == []


def test_a_batch_follows_the_duration_of_its_steps():
    batch, sizes = Batch(1_000), []
    for seconds in (0.3, 0.1, 9, 9, None, None, 9, 0.01, 0.01):
        batch.shrink() if seconds is None else batch.adapt(seconds)
        sizes.append(batch.rows)

    assert sizes == [500, 500, 50, 50, 5, 1, 1, 2, 4]


def test_a_statement_timeout_shrinks_the_batch_until_the_work_is_done(start):
    old_jobs(30)
    run_sql(
        "CREATE FUNCTION too_slow() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN"
        " IF (SELECT count(*) FROM deleted) > 10 THEN RAISE query_canceled; END IF; RETURN NULL; END$$;"
        "CREATE TRIGGER time_out AFTER DELETE ON django_pgqueue_job REFERENCING OLD TABLE AS deleted"
        " EXECUTE FUNCTION too_slow()"
    )
    try:
        start().run_for(20)
    finally:
        run_sql("DROP FUNCTION too_slow CASCADE")

    assert not Job.objects.exists()


def test_one_job_that_cannot_be_expired_affects_only_itself(start):
    refused, *others = expired_jobs(3)
    with job_trigger(f"IF NEW.id = {refused} THEN RAISE 'no'; END IF;"):
        start().run_for(3)

    assert [row(job_id, "status") for job_id in (refused, *others)] == [("pending",), ("cancelled",), ("cancelled",)]
    assert len(problems("refused_job")) == 1


class TestPruningCountsRelatedRows:
    def walk(self, related):
        """Walk the table once. Return the most rows of other tables that one step deleted or updated."""

        def left():
            return JobAttempt.objects.count() + JobDependency.objects.count() + self.unmarked.count()

        after, most = 0, 0
        while True:
            before = left()
            pruned = pruning.prune(connection, after, 60, 1_000, related=related)
            most, after = max(most, before - left()), pruned.last_id
            if pruned.finished:
                return most

    unmarked = JobDependency.objects.exclude(had_succeeded=True)

    def depend(self, dependents, dependencies):
        JobDependency.objects.bulk_create(
            JobDependency(job_id=job, depends_on_id=other) for job in dependents for other in dependencies
        )
        change(dependents, on_dependency_failure="wait")

    def test_a_dense_graph(self):
        dependencies = old_jobs(20)
        self.depend(old_jobs(20), dependencies)
        old_jobs(5)

        assert self.walk(related=50) <= 50
        assert not Job.objects.exists()

    def test_a_job_with_many_attempts(self):
        [job_id, _] = old_jobs(2)
        run_sql(
            "INSERT INTO django_pgqueue_jobattempt (job_id, claim_version, attempt, outcome, counted, error_class,"
            " fingerprint, message, traceback, worker, started_at, ended_at)"
            " SELECT %s, n, n, 'error', true, '', '', '', '', '', now(), now() FROM generate_series(1, 200) AS n",
            [job_id],
        )

        assert self.walk(related=50) <= 50
        assert not Job.objects.exists()

    def test_a_job_with_very_many_dependents_goes_after_them(self, monkeypatch):
        limit = f"OFFSET {pruning.MAX_RELATED_ROWS}"
        monkeypatch.setattr(pruning, "PRUNE_LARGE_SQL", pruning.PRUNE_LARGE_SQL.replace(limit, "OFFSET 50"))
        root = old_jobs(1)
        self.depend(old_jobs(200), root)

        assert self.walk(related=50) <= 2 * 50  # each row is counted as deleted and as no longer unmarked
        assert list(Job.objects.values_list("pk", flat=True)) == root
        self.walk(related=50)
        assert not Job.objects.exists()

    @pytest.mark.parametrize("reason", [None, "dependency", "expired", "task"])
    def test_a_cancelled_job_keeps_its_dependencies_until_it_is_deleted(self, reason):
        dependency = old_jobs(1)
        self.depend(
            change(enqueue_jobs(1), status="cancelled", finished_at=timezone.now(), cancel_reason=reason), dependency
        )

        self.walk(related=50)
        assert (Job.objects.prune(0), Job.objects.count()) == (0, 2)

        Job.objects.update(finished_at=timezone.now() - HOUR)
        self.walk(related=50), self.walk(related=50)
        assert Job.objects.count() == (0 if reason in ("expired", "task") else 2)


class TestOverdueWork:
    @pytest.mark.parametrize(
        ("work", "make", "text"),
        [
            ("recovery", lost_jobs, "The lease of job {} expired 60 min ago, but the job has not been recovered."),
            ("expiry", expired_jobs, "Job {} expired 60 min ago, but has not been cancelled."),
            ("pruning", old_jobs, "Job {} has been past its retention for 23 days, but has not been deleted."),
        ],
    )
    def test_it_is_a_problem_until_it_is_done(self, start, work, make, text):
        [job_id] = make(1)
        maintenance = start()
        maintenance.reporter.report()

        assert [(each.kind, each.text) for each in problems("overdue")] == [(f"overdue_{work}", text.format(job_id))]
        assert metric("pgqueue_overdue_maintenance_seconds", work) >= 3_600

        maintenance.run_for(3 + CONFIRM_SECONDS)
        assert (problems("overdue"), metric("pgqueue_overdue_maintenance_seconds", work)) == ([], 0)

    def test_the_jobs_of_a_backend_with_a_longer_retention_are_not_overdue(self, start, settings):
        settings.TASKS = {"default": backend("default"), "archive": backend("old", RETENTION_SECONDS=None)}
        change(old_jobs(1), backend="archive", queue_name="old")
        start().reporter.report()

        assert problems("overdue") == []

    def test_a_dependency_that_is_still_needed_is_not_overdue(self, start):
        JobDependency.objects.create(depends_on_id=old_jobs(1)[0], job_id=enqueue())
        start().reporter.report()

        assert [problem.kind for problem in find_problems()] == ["all_well"]

    @pytest.mark.parametrize(
        ("limit", "subject", "columns"),
        [
            ("problems.maintenance.SEARCHED_JOBS", "overdue pruning", {"status": "cancelled"}),
            (
                "db.limits.blocked_jobs.MAX_SCANNED_GROUPS",
                "stalled concurrency groups",
                {"status": "pending", "finished_at": None},
            ),
        ],
    )
    def test_a_check_that_stops_early_says_so(self, start, monkeypatch, limit, subject, columns):
        monkeypatch.setattr(f"django_pgqueue.{limit}", 3)
        for job_id in old_jobs(4):
            change([job_id], lane=f"order:{job_id}", **columns)
        start().reporter.report()

        assert [(each.kind, each.text) for each in find_problems()] == [
            ("incomplete_check", f"There are too many jobs to check all of them for: {subject}.")
        ]

    def test_so_does_the_search_for_unknown_tasks(self, start):
        change(enqueue_jobs(1_001), available_at=timezone.now() + timedelta(minutes=5))
        start().reporter.report()

        assert [each.text for each in find_problems()] == [
            "There are too many jobs to check all of them for: unknown tasks."
        ]


class TestBurst:
    def test_it_does_all_maintenance_that_is_due_without_waiting_for_reconnects(self, start, clock):
        old_jobs(1_500), expired_jobs(1_500), lost_jobs(600)
        maintenance, began = start(burst=True), clock.now
        maintenance.session.reconnected_at += 36

        maintenance.run_burst()

        assert sorted(Job.objects.values_list("status", "attempts").distinct()) == [("cancelled", 0), ("pending", 1)]
        assert clock.now - began < 1 + CONFIRM_SECONDS
        assert not Worker.objects.exists()

    def test_it_waits_for_the_worker_of_a_lease_that_has_just_expired(self, start, clock):
        [job_id] = lost_jobs(1, ago=timedelta(seconds=1))
        maintenance = start(burst=True)
        maintenance.session.reconnected_at += 36

        maintenance.run_for(30)
        assert (row(job_id, "status"), maintenance.passed_at) == (("running",), float("inf"))
        maintenance.run_burst()
        assert row(job_id, "status") == ("pending",)

    def test_it_ends_although_a_routine_fails_and_leaves_the_problem_behind(self, start):
        maintenance = start(burst=True, interval=300.0)
        maintenance.routine("pruning").run = lambda: 1 / 0

        maintenance.run_burst()

        assert "keeps failing: ZeroDivisionError" in problems("failing_routine")[0].text
