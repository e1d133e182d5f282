"""Going through the indexes selects the same jobs as the queryset itself."""

import pickle
from random import Random

import pytest
from django.db import OperationalError, connection, transaction
from django.db.models import F, Q

from django_pgqueue.core.states import Status
from django_pgqueue.db import done_jobs
from django_pgqueue.models import Changed, Job, JobAttempt, querysets
from django_pgqueue.models.finding import analysis, hints, lists, reader, strategies, table
from django_pgqueue.models.finding.table import has_id
from django_pgqueue.models.search import with_last_error
from tests.support.helpers import run_sql
from tests.support.jobs import NOON, build_attempt, build_job, make_job, make_jobs, primary_keys

pytestmark = pytest.mark.django_db

PATHS = ["shop.a", "shop.a2", "shop.b", "shop.B"]


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(querysets, "BATCH_ROWS", 3)
    monkeypatch.setattr(table, "SLICE_ROWS", 7)
    monkeypatch.setattr(lists, "STEP_ROWS", 5)
    monkeypatch.setattr(reader, "MAX_KEPT_IDS", 8)


def by_error(jobs):
    return with_last_error(jobs, "fingerprint", "unknown")


def candidates(jobs):
    analyzed = analysis.analyze(jobs)
    return reader.Reader(analyzed, strategies.choose(analyzed)).candidates(0, 9).candidates


def random_jobs(random):
    jobs = Job.objects.bulk_create(
        build_job(
            random.choice([*Status.values, "held", *["done"] * 10]),
            task_path=random.choices(PATHS, [6, 1, 2, 1])[0],
            priority=random.randrange(2),
        )
        for _ in range(70)
    )
    JobAttempt.objects.bulk_create(
        build_attempt(job, version, error_class=random.choice(["a.Error", "a.Other"]))
        for job in random.sample(jobs, 25)
        for version in (1, 2)
    )
    return [job.pk for job in jobs]


def random_condition(random, ids, depth=2):
    if depth and random.random() < 0.7:
        one, other = (random_condition(random, ids, depth - 1) for _ in range(2))
        return random.choice([one & other, one & other, one | other, one ^ other, ~one])
    return random.choice(
        [
            Q(status=random.choice(Status.values)),
            Q(status__in=random.sample(Status.values, 4)),
            Q(status=F("status")),
            Q(status__gt="done"),
            Q(task_path=random.choice(PATHS)),
            Q(task_path__in=random.sample(PATHS, 2)),
            Q(task_path__iexact="shop.b"),
            Q(priority=0),
            Q(finished_at__isnull=random.random() < 0.7),
            ~Q(status__in=random.sample(Status.values, 3)),
            Q(pk__lt=random.choice([*ids, 10**30])),
            Q(pk__range=sorted(random.sample(ids, 2))),
            Q(pk__gte=random.choice(ids)),
            Q(pk__in=random.sample(ids, 30)),
            has_id(random.sample(ids, 30)),
        ]
    )


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.system) for seed in range(1, 9))])
def test_any_filter_selects_the_same_jobs(seed):
    random = Random(seed)
    ids = random_jobs(random)
    for _ in range(50 if seed else 15):
        jobs = Job.objects.filter(random_condition(random, ids))
        jobs = with_last_error(jobs, "error_class", "Error") if random.random() < 0.15 else jobs
        expected = dict(jobs.order_by("-pk").values_list("pk", "status"))
        held, changed = sorted(pk for pk in expected if expected[pk] == "held"), []
        limit = random.choice([1, 4, 100])

        assert lists.newest_ids(jobs, limit) == [*expected][:limit]
        assert lists.scan(jobs, None, lists.EVERYWHERE).ids == [*expected]
        with hints.through_indexes(jobs) as indexed:
            assert indexed.count() == len(expected)
        assert jobs.dry_run().run_again().changed == [*expected.values()].count("done")
        with transaction.atomic():
            shaped = random.choice(
                [jobs, jobs.reverse(), jobs.distinct(), jobs.select_for_update(), jobs.values("args")]
            )
            assert shaped.unhold(changed.append) == Changed(len(held), 0, len(expected) - len(held), 0, 0)
            assert [pk for batch in changed for pk in sorted(batch)] == held
            transaction.set_rollback(True)


@pytest.mark.parametrize(
    "select",
    [
        lambda jobs, ids: jobs.exclude(status="held", priority=1),
        lambda jobs, ids: jobs.exclude(pk__gt=ids[2], priority=1),
        lambda jobs, ids: jobs.filter(Q(status="held") ^ Q(status="done") ^ Q(status="held")),
        lambda jobs, ids: jobs.filter(has_id(ids[:1])) | jobs.filter(priority=0),
        lambda jobs, ids: jobs.filter(Q(priority=0) | has_id(ids[:1]), status="held"),
        lambda jobs, ids: jobs.filter(priority__gte=0),
        lambda jobs, ids: jobs.filter(pk__in=Job.objects.values("pk")),
    ],
    ids=["not both", "not a bound", "xor", "or a list", "nested list", "own row", "subquery"],
)
def test_negations_and_alternatives_narrow_nothing_and_batches_follow_the_ids(select):
    ids, changed = primary_keys(make_jobs(8, "held")) + primary_keys(make_jobs(2, "done")), []
    for job_id in ids[::-2]:  # This also stores the rows in another order.
        Job.objects.filter(pk=job_id).update(priority=1)
    jobs = select(Job.objects.all(), ids)
    held, total = sorted(jobs.filter(status="held").values_list("pk", flat=True)), jobs.count()

    assert sorted(hints.by_ids(jobs, ids).values_list("pk", flat=True)) == sorted(jobs.values_list("pk", flat=True))
    assert jobs.unhold(changed.append) == Changed(len(held), 0, total - len(held), 0, 0)
    assert [pk for batch in changed for pk in sorted(batch)] == held


def test_reading_by_id_stays_within_a_list_of_ids():
    first, second, third = primary_keys(make_jobs(3))

    assert hints.by_ids(Job.objects.filter(has_id([first, second])), [second, third]).get().pk == second


def test_a_job_that_finishes_between_two_indexes_is_found_once(monkeypatch):
    job, read = make_job(), done_jobs.ids_from

    def finish_first(*arguments, **options):
        Job.objects.update(status="done", finished_at=NOON)
        return read(*arguments, **options)

    monkeypatch.setattr(done_jobs, "ids_from", finish_first)

    assert candidates(Job.objects.filter(task_path=job.task_path)) == [job.pk]


@pytest.mark.parametrize("status", [{}, {"status": "held"}])
def test_a_job_that_stops_matching_before_its_batch_is_left_alone(status):
    make_jobs(3, "done")
    last = Job.objects.filter(pk=primary_keys(make_jobs(6, "held"))[-1])

    Job.objects.filter(priority=0, **status).unhold(lambda ids: last.update(priority=1))

    assert Job.objects.get(status="held") == last.get()


def test_copies_that_finish_during_the_action_are_not_repeated():
    make_jobs(7, "done")
    jobs = Job.objects.filter(task_path=Job.objects.first().task_path)

    assert jobs.run_again(lambda ids: Job.objects.update(status="done", finished_at=NOON)).changed == 7


def failing_large_reads(statement):
    def wrapper(execute, sql, *rest):
        return run_sql(statement) if "pgqueue_position" in sql or "pgqueue_count" in sql else execute(sql, *rest)

    return connection.execute_wrapper(wrapper)


@pytest.mark.system
def test_an_action_takes_small_steps_if_large_ones_exceed_the_statement_timeout():
    make_jobs(20, "done")
    jobs = Job.objects.filter(task_path=make_job("held").task_path)
    run_sql("SET LOCAL statement_timeout = '1s'")

    with failing_large_reads("SELECT pg_sleep(60)"):
        assert jobs.unhold() == Changed(1, 0, 20, 0, 0)


@pytest.mark.parametrize("timeout", ["0", "1h"])
def test_cancelling_a_statement_still_stops_the_action(timeout):
    run_sql(f"SET LOCAL statement_timeout = '{timeout}'")

    with (
        failing_large_reads("SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(60)"),
        pytest.raises(OperationalError),
    ):
        Job.objects.filter(status="held").unhold()


@pytest.mark.parametrize(
    ("select", "options", "expected"),
    [
        (lambda jobs: jobs.filter(has_id([1]), status="held"), {}, "ID_LIST"),
        (lambda jobs: jobs.filter(pk=7, status="pending"), {}, "ID"),
        (lambda jobs: jobs.filter(task_path="shop.a", job_key="a", status__in=["pending", "held"]), {}, "KEY"),
        (lambda jobs: jobs.filter(lane="a", status__in=["pending", "blocked"]), {}, "KEY"),
        (lambda jobs: jobs.filter(lane="a", status__in=["pending", "held"]), {}, "STATUS"),
        (lambda jobs: jobs.filter(job_key="a", status="pending"), {}, "STATUS"),
        (lambda jobs: jobs.exclude(status="done"), {}, "STATUS"),
        (lambda jobs: with_last_error(jobs.filter(status="failed"), "error_class", "Error"), {}, "STATUS"),
        (lambda jobs: by_error(jobs.filter(status="failed")), {"only_newest": True}, "LAST_FAILED"),
        (lambda jobs: by_error(jobs.filter(status="failed")), {"is_timed": True}, "DEAD_LETTERS"),
        (lambda jobs: by_error(jobs.filter(status="failed", pk=1)), {"is_timed": True}, "ID"),
        (lambda jobs: by_error(jobs), {"is_timed": True}, "TABLE"),
        (lambda jobs: jobs.filter(status="failed"), {"is_timed": True}, "STATUS"),
        (lambda jobs: with_last_error(jobs.filter(task_path="shop.a"), "error_class", "Error"), {}, "ERROR"),
        (lambda jobs: jobs.filter(task_path="shop.a", job_key="a"), {}, "TASK"),
        (lambda jobs: jobs.filter(task_path="shop.a"), {"only_newest": True}, "TASK"),
        (lambda jobs: jobs.filter(task_path__in=[f"shop.t{n}" for n in range(50)]), {}, "TASK"),
        (lambda jobs: jobs.filter(task_path__in=[f"shop.t{n}" for n in range(51)]), {}, "TABLE"),
        (lambda jobs: jobs.filter(status="pending"), {"only_newest": True}, "TABLE"),
        (lambda jobs: jobs.filter(queue_name="email"), {}, "TABLE"),
    ],
)
def test_the_filters_decide_the_strategy(select, options, expected):
    assert strategies.choose(analysis.analyze(select(Job.objects.all())), **options).name == expected


def test_a_filter_on_a_related_row_says_nothing_about_the_job():
    job = make_job("failed")
    build_attempt(job, id=job.pk + 100).save()
    jobs = Job.objects.filter(status="failed", failed_attempts__id__gte=job.pk + 100)

    assert lists.newest_ids(jobs, 9) == [job.pk]


def test_unfinished_jobs_are_found_without_reading_the_done_ones():
    make_job("done")
    waiting = make_job()

    assert candidates(Job.objects.filter(finished_at=None)) == [waiting.pk]


def test_the_planner_cannot_use_the_index_of_a_hidden_status():
    jobs = Job.objects.filter(status="done", task_path="shop.a").order_by()
    run_sql("SET LOCAL enable_seqscan = off")

    assert "pgqueue_job_done" in jobs.explain()
    assert "pgqueue_job_done" not in analysis.without_status_indexes(jobs).explain()


def test_a_filtered_query_can_be_pickled():
    job = make_job("failed")
    build_attempt(job).save()
    jobs = Job.objects.all()

    jobs.query = pickle.loads(
        pickle.dumps(with_last_error(jobs.filter(has_id([job.pk])), "error_class", "OSError").query)
    )

    assert jobs.requeue().changed == 1
