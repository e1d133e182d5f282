"""Change, lock and watch rows, to test what a statement does with them and which ones it leaves alone."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime, timedelta
from typing import Any

from django.db import connection, transaction
from django.db.models import Model
from django.utils import timezone

from django_pgqueue.models import Job
from tests.support.helpers import InThread, run_sql, second_connection, sql, wait_until

HOUR = 3_600


def ago(seconds: float) -> datetime:
    return from_now(-seconds)


def from_now(seconds: float) -> datetime:
    return timezone.now() + timedelta(seconds=seconds)


def update(job_id: int, **columns: Any) -> None:
    assert Job.objects.filter(pk=job_id).update(**columns) == 1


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
