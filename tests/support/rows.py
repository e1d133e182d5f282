"""Put rows into an exact state, to test what a statement does with them and which ones it leaves alone."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

from django.db import connection, transaction
from django.db.models import Model
from django.utils import timezone

from django_pgqueue.models import Job, JobAttempt

from .helpers import InThread, new_job, run_sql, second_connection, sql, wait_until

HOUR = 3_600


def ago(seconds: float) -> datetime:
    return from_now(-seconds)


def from_now(seconds: float) -> datetime:
    return timezone.now() + timedelta(seconds=seconds)


def insert(status: str = "pending", **columns: Any) -> int:
    """Insert a job that has had *status* for an hour, and return its id."""
    then = ago(HOUR)
    values = {"backend": "default", "queue_name": "default", "task_path": new_job().task_path, "args": [], "kwargs": {}}
    values |= {"max_attempts": 5, "created_at": then, "available_at": then}
    if status == "running":
        values |= {"claimed_by": "worker", "claimed_at": then, "started_at": then, "lease_until": from_now(HOUR)}
        values |= {"attempts": 1, "claim_version": 1}
    elif status in ("done", "failed", "cancelled"):
        values["finished_at"] = then
    return Job.objects.create(status=status, **values | columns).pk


def update(job_id: int, **columns: Any) -> None:
    assert Job.objects.filter(pk=job_id).update(**columns) == 1


def add_attempts(job_id: int, count: int, **columns: Any) -> None:
    """Record *count* failed attempts of a job, with claim versions from 1."""
    values = {"job_id": job_id, "counted": True, "outcome": "error", "started_at": ago(0), "ended_at": ago(0)} | columns
    JobAttempt.objects.bulk_create(JobAttempt(claim_version=n, attempt=n, **values) for n in range(1, count + 1))


@contextmanager
def unchanged(*pks: Any, model: type[Model] = Job) -> Iterator[None]:
    """Assert that the block neither changes nor deletes the rows *pks*."""
    rows = model.objects.filter(pk__in=pks).order_by("pk").values
    before = list(rows())
    assert len(before) == len(pks)
    yield
    assert list(rows()) == before


@contextmanager
def locked(*pks: Any, model: type[Model] = Job, mode: str = "SHARE") -> Iterator[None]:
    """Lock the rows *pks* in another transaction. A statement of the test that waits for them soon fails."""
    query = f"SELECT 1 FROM {model._meta.db_table} WHERE {model._meta.pk.column} = ANY(%s) FOR {mode} NOWAIT"
    with second_connection() as other:
        sql(other, "BEGIN")
        assert len(sql(other, query, [list(pks)])) == len(pks)
        run_sql("SET lock_timeout = '1s'")
        yield


def unlocked_ids() -> list[int]:
    """Return the ids of the committed jobs on which no transaction holds any lock."""
    query = "SELECT id FROM django_pgqueue_job ORDER BY id FOR UPDATE SKIP LOCKED"
    with second_connection() as other:
        return [job_id for (job_id,) in sql(other, query)]


def while_committing(change: Callable[[], Any], action: Callable[[], Any]) -> Any:
    """Return the result of *action*, which runs in a thread. *change* commits only once that waits for it or ends."""
    waiters = "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
    with transaction.atomic():
        change()
        thread = InThread(action)
        wait_until(lambda: not thread.is_running or sql(connection, waiters))
    return thread.result()


@contextmanager
def without_triggers() -> Iterator[None]:
    run_sql("SET session_replication_role = replica")
    try:
        yield
    finally:
        run_sql("RESET session_replication_role")
