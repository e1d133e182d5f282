"""
Generate small tables of jobs, and querysets that select some of them.

Everything is drawn from the ``Random`` that the caller passes, so a seed reproduces it.
"""

import enum
from collections.abc import Callable
from datetime import timedelta
from random import Random
from typing import Any

from django.db.models import Case, Count, Exists, F, FilteredRelation, OuterRef, Q, QuerySet, Value, When, Window
from django.db.models.functions import Lower, Now, RowNumber
from django.db.models.lookups import Exact, In
from django.utils import timezone
from django.utils.functional import lazystr

from django_pgqueue.core.states import Status
from django_pgqueue.models import Job, JobAttempt
from tests.support.helpers import run_sql
from tests.support.jobs import build_attempt, build_job

HOUR = timedelta(hours=1)
JOBS = 150
STATUSES = Status.values
PATHS = [f"tests.support.app.finding_tasks.{name}" for name in ("mail", "mail_all", "sync", "Sync")]
ERRORS = ["OSError", "KeyError"]

# A project's own constants, for which str() differs from the value.
Constant = enum.Enum("Constant", {f"C{n}": text for n, text in enumerate(STATUSES + PATHS)}, type=str)  # type: ignore[misc]


def fill_table(random: Random) -> list[Job]:
    """Store jobs and failed attempts, and return the jobs, newest first. Call this in a transaction."""
    _vary_indexes(random)
    jobs = _runs_of_jobs(random)
    run_sql("SET LOCAL session_replication_role = replica")  # Triggers would change some statuses.
    Job.objects.bulk_create(jobs)
    run_sql("SET LOCAL session_replication_role = DEFAULT")
    run_sql(f"ALTER SEQUENCE django_pgqueue_job_id_seq RESTART {jobs[-1].pk + 1}")  # Unlike setval(), this rolls back.
    JobAttempt.objects.bulk_create(
        build_attempt(job, -number, error_class=f"builtins.{error}", fingerprint=error)
        for job in random.sample(jobs, JOBS // 2)
        for number, error in enumerate(random.choices(ERRORS, k=random.randint(1, 3)), start=1)
    )
    return list(Job.objects.order_by("-pk").prefetch_related("failed_attempts"))


def _vary_indexes(random: Random) -> None:
    if random.random() < 0.3:
        run_sql("CREATE INDEX shop_priority ON django_pgqueue_job (priority, id)")
    if random.random() < 0.15:
        run_sql("DROP INDEX pgqueue_job_done")  # as before migrate has run


def _runs_of_jobs(random: Random) -> list[Job]:
    """Return jobs in runs that are mostly of one status and task, and whose IDs are either dense or sparse."""
    pk = 0
    unused_keys = {path: ["k2", "k1", "k0"] for path in PATHS}  # No action is refused because a key is held.
    jobs: list[Job] = []
    while len(jobs) < JOBS:
        usual_status, usual_path = random.choice(STATUSES + ["done"] * 6), random.choice(PATHS)
        widest_gap = random.choice([1, 1, 1, 3, 40])
        for _ in range(random.choice([1, 4, 12, 30])):
            status = usual_status if random.random() < 0.7 else random.choice(STATUSES)
            path = usual_path if random.random() < 0.6 else random.choice(PATHS)
            pk += random.randint(1, widest_gap)
            job = _job(random, status, pk=pk, task_path=path, created_at=timezone.now() - (400 - len(jobs)) * HOUR)
            if unused_keys[path] and random.random() < 0.2:
                job.job_key, job.if_exists = unused_keys[path].pop(), "keep"
            jobs.append(job)
    return jobs


def _job(random: Random, status: str, **columns: Any) -> Job:
    now = timezone.now()
    if status in ("done", "failed", "cancelled"):
        columns["finished_at"] = now - random.choice([1, 99]) * HOUR
    if status == "blocked":
        columns |= {"lane": random.choice(["g0", "g1"]), "lane_state": random.choice([None, "scheduled"])}
    if status == "cancelled":
        columns["cancel_reason"] = random.choice([None, "expired"])
    return build_job(
        status,
        backend="default" if random.random() < 0.9 else "other",
        queue_name=random.choice(["default", "email"]),
        args=[random.choice(["red", "green", "blue"])],
        metadata=random.choice([None, {"shop": 1}, {"shop": 2}]),
        priority=random.randrange(2),
        attempts=random.randrange(2),
        available_at=now + random.choice([-9, 9]) * HOUR,
        **columns,
    )


class Querysets:
    """Generates querysets for a table with the given *ids*."""

    def __init__(self, random: Random, ids: list[int]) -> None:
        self._random = random
        self._ids = ids
        self._reads_other_rows = random.random() < 0.25

    def draw(self) -> QuerySet:
        jobs = Job.objects.all()
        for _ in range(self._pick(1, 1, 2)):
            jobs = jobs.filter(self._condition()) if self._random.random() < 0.8 else jobs.exclude(self._condition())
        if self._random.random() < 0.3:
            jobs = jobs.filter(task_path__in=self._random.sample(PATHS, self._random.randint(1, 3)))
        return jobs if self._random.random() < 0.4 else self._reshape(jobs)

    def _reshape(self, jobs: QuerySet) -> QuerySet:
        others = Job.objects.filter(self._condition(depth=1))
        os_errors = FilteredRelation("failed_attempts", condition=Q(failed_attempts__fingerprint="OSError"))
        return self._call_one(
            jobs.distinct,
            jobs.none,
            lambda: jobs.order_by("priority").reverse(),
            lambda: jobs.order_by("?"),
            lambda: jobs.only("args").prefetch_related("failed_attempts"),
            lambda: jobs.values("pk", "args"),
            lambda: jobs if self._reads_other_rows else jobs.select_for_update(of=["self"]),
            lambda: jobs | others,
            lambda: jobs & others,
            lambda: jobs ^ others,
            lambda: (jobs | others).filter(self._condition(depth=0)),
            lambda: jobs.union(others),
            lambda: jobs.difference(others),
            lambda: jobs.order_by("-priority", "pk")[2:19],
            lambda: jobs.order_by("task_path", "-pk").distinct("task_path"),
            lambda: jobs.alias(state=F("status")).filter(state__in=["done", "failed", "held"]),
            lambda: jobs.annotate(n=Case(When(status="done", then=1), default=0)).filter(n=self._pick(0, 1)),
            lambda: jobs.annotate(n=Count("failed_attempts")).filter(Q(n__gt=1) | Q(status="held")),
            lambda: jobs.annotate(n=Window(RowNumber(), "task_path", "pk")).filter(n__lte=4),
            lambda: jobs.annotate(n=Window(RowNumber(), order_by="pk")),
            lambda: jobs.annotate(os_errors=os_errors).filter(os_errors__isnull=False),
            lambda: jobs.extra(where=["django_pgqueue_job.status = %s OR priority = 1"], params=["failed"]),
            lambda: jobs.extra(select={"n": "priority + %s"}, select_params=[1], order_by=["n"]),
        )

    def _condition(self, depth: int = 2) -> Q:
        if depth and self._random.random() < 0.6:
            one, other = self._condition(depth - 1), self._condition(depth - 1)
            return self._pick(*[one & other] * 3, *[one | other] * 2, one ^ other, ~one, ~Q(one, other), ~Q(~one))
        kinds = [self._on_status, self._on_status, self._on_task, self._on_id, self._on_other_column]
        return self._call_one(*kinds, *[self._on_other_rows] * (2 if self._reads_other_rows else 0))

    def _on_status(self) -> Q:
        return self._call_one(
            lambda: Q(status=self._one_of(STATUSES)),
            lambda: Q(status__in=self._some_of(STATUSES)),
            lambda: ~Q(status__in=self._some_of(STATUSES)),
            lambda: ~Q(status=Status.DONE),
            lambda: Q(status=self._pick(F("status"), Lower(Value("HELD")), "FAILED", None)),
            lambda: Q(status__gt="done"),
            lambda: Q(Exact(F("status"), self._pick(*STATUSES))),
            lambda: Q(In(F("status"), self._random.sample(STATUSES, 3))),
            lambda: Q(finished_at__isnull=self._pick(True, False)),
        )

    def _on_task(self) -> Q:
        return self._call_one(
            lambda: Q(task_path=self._one_of(PATHS)),
            lambda: Q(task_path__in=self._some_of(PATHS)),
            lambda: Q(task_path__iexact=PATHS[-1]),
            lambda: Q(task_path=self._pick(*PATHS), job_key="k0"),
        )

    def _on_id(self) -> Q:
        pk = self._pick(*self._ids)
        bound = self._pick(pk, pk, pk, pk + 0.5, str(pk), 10**30, -(10**30), F("priority") + pk)
        return self._pick(
            Q(pk=pk),
            Q(pk__in=self._random.sample(self._ids, self._pick(0, 3, 90))),
            Q(id__range=(pk, self._pick(*self._ids))),
            *(Q((f"pk__{lookup}", bound)) for lookup in ("gt", "gte", "lt", "lte")),
        )

    def _on_other_column(self) -> Q:
        return self._pick(
            Q(priority=0),
            Q(priority=F("attempts")),
            Q(queue_name="email"),
            Q(lane="g0"),
            Q(metadata__shop=1),
            Q(args__0="red"),
            Q(available_at__gt=Now()),
        )

    def _on_other_rows(self) -> Q:
        return self._pick(
            Q(failed_attempts__fingerprint="OSError"),
            Q(failed_attempts__isnull=True),
            Q(failed_attempts__id__gt=0),
            Q(failed_attempts__job__status="failed"),
            Q(pk__in=JobAttempt.objects.filter(fingerprint="KeyError").values("job")),
            Q(pk__in=Job.objects.filter(status=self._pick(*STATUSES)).order_by("pk")[:7]),
            Q(status__in=Job.objects.order_by("pk").values("status")[:9]),
            Q(Exists(Job.objects.filter(status="failed", job_key=OuterRef("job_key")))),
        )

    def _one_of(self, texts: list[str]) -> Any:
        return self._pick(str, str, str, Constant, lazystr, Value)(self._pick(*texts))

    def _some_of(self, texts: list[str]) -> Any:
        values = [self._one_of(texts) for _ in range(self._pick(0, 1, 2, 2, 3, 5))]
        return self._pick(list, tuple)([*values, None] if self._random.random() < 0.05 else values)

    def _pick(self, *choices: Any) -> Any:
        return self._random.choice(choices)

    def _call_one(self, *functions: Callable[[], Any]) -> Any:
        return self._random.choice(functions)()
