"""Which jobs a requeue chooses among those with the same key, in which order, and with how much memory."""

import tracemalloc
from collections import defaultdict
from random import Random

import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import registry
from django_pgqueue.db.controls import shared_keys
from django_pgqueue.models import Changed, Job, querysets
from tests.support.app import tasks
from tests.support.helpers import run_sql
from tests.support.jobs import build_job, make_job

pytestmark = pytest.mark.django_db

DEBOUNCED = tasks.update_search.module_path
PATHS = [tasks.add.module_path, DEBOUNCED, "shop.removed"]


def random_jobs(random):
    for path, key in {(random.choice(PATHS), random.choice("abcd")) for _ in range(2)}:
        make_job("held", task_path=path, job_key=key)
    keys = random.choices([None, None, *"abcd"], k=40)
    return Job.objects.bulk_create(
        build_job(
            random.choice(["failed", "cancelled"]),
            task_path=random.choice(PATHS),
            priority=random.randrange(3),
            lane_place=random.choice([None, None, -1 - number]),
            job_key=key,
            if_exists=key and random.choice([None, None, "keep", "replace", "debounce"]),
        )
        for number, key in enumerate(keys)
    )


def place(job):
    return -job.priority, job.lane_place or job.pk


def one_for_each_key(jobs, first):
    held = set(Job.objects.filter(status="held").values_list("task_path", "job_key"))
    by_key = defaultdict(list)
    for job in jobs:
        by_key[job.task_path, job.job_key or job.pk].append(job)
    for key, (*earlier, last) in by_key.items():
        replaces = last.if_exists in ("replace", "debounce") if last.if_exists else last.task_path == DEBOUNCED
        if key not in held:
            yield last if replaces else min([*earlier, last], key=first)


def requeued():
    return list(Job.objects.filter(status="pending").order_by("available_at").values_list("pk", flat=True))


@pytest.mark.parametrize("seed", range(4))
def test_one_job_is_chosen_for_each_key_and_the_most_urgent_come_first(seed, monkeypatch):
    monkeypatch.setattr(querysets, "BATCH_ROWS", 7)
    jobs = random_jobs(Random(seed))
    expected = [job.pk for job in sorted(one_for_each_key(jobs, place), key=place)]
    dead = Job.objects.filter(status__in=["failed", "cancelled"])

    for shaped, limit in ((dead, 5), (dead.reverse(), None), (dead.order_by("pk")[:99], 10**30)):
        counts = Changed(len(expected[:limit]), 0, 0, len(jobs) - len(expected), 0)
        assert shaped.dry_run().requeue(limit=limit, spread="1h") == counts
        with transaction.atomic():
            assert shaped.requeue(limit=limit, spread="1h") == counts
            assert requeued() == expected[:limit]
            transaction.set_rollback(True)

    expected = sorted(job.pk for job in one_for_each_key(jobs, lambda job: job.pk))
    assert dead.dry_run().requeue() == dead.requeue() == Changed(len(expected), 0, 0, len(jobs) - len(expected), 0)
    assert sorted(requeued()) == expected


@pytest.mark.parametrize(
    ("task_path", "if_exists", "replaces"),
    [
        (PATHS[0], "keep", False),
        (PATHS[0], None, False),
        ("shop.removed", None, False),
        (DEBOUNCED, "keep", False),
        (DEBOUNCED, None, True),
        (PATHS[0], "replace", True),
        (PATHS[0], "debounce", True),
    ],
)
def test_a_large_requeue_sorts_the_keys_only_if_a_job_replaces_another(monkeypatch, task_path, if_exists, replaces):
    monkeypatch.setattr(shared_keys, "FEW_JOBS", 2)
    other = make_job("failed", job_key="b", if_exists="keep")
    first, last = (make_job("failed", task_path=task_path, job_key="a", if_exists=if_exists) for _ in range(2))

    with CaptureQueriesContext(connection) as statements:
        Job.objects.filter(status="failed").requeue()

    assert sorted(requeued()) == [other.pk, last.pk if replaces else first.pk]
    assert any("PARTITION BY job_key" in each["sql"] for each in statements) == replaces


def test_a_small_requeue_of_different_keys_imports_no_task(monkeypatch):
    monkeypatch.setattr(shared_keys, "FEW_JOBS", 2)
    monkeypatch.setattr(registry, "find", pytest.fail)
    jobs = [make_job("failed", job_key=key) for key in "ab"]

    Job.objects.filter(status="failed").requeue()

    assert sorted(requeued()) == [job.pk for job in jobs]


@pytest.mark.system
@pytest.mark.parametrize("key", ["NULL", "'order:' || n", "'order:' || n / 2", "'order:' || mod(n, 20)"])
def test_a_limit_keeps_only_the_chosen_jobs_in_memory(key):
    run_sql(f"""
        INSERT INTO django_pgqueue_job (backend, queue_name, priority, task_path, args, kwargs, status, attempts,
                                        max_attempts, claim_version, finished_at, job_key)
        SELECT 'default', 'default', 0, 'shop.a', '[]', '{{}}', 'failed', 1, 1, 1, now(), {key}
          FROM generate_series(1, 20000) AS n
    """)
    Job.objects.filter(status="failed").requeue(limit=1)

    tracemalloc.start()
    try:
        changed = Job.objects.filter(status="failed").requeue(limit=10).changed
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert changed == 10 and peak < 300_000
