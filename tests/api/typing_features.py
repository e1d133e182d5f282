"""Every feature, used as the manual shows it. Strict type checkers must accept this without a cast or an ignore."""

import json
from collections.abc import Callable
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any, assert_type
from uuid import UUID

from django.http import HttpRequest, HttpResponse
from django.tasks import task as django_task

from django_pgqueue import (
    Cancel,
    Context,
    DeadLetter,
    DependencyCounts,
    Fail,
    JobResult,
    Progress,
    Quota,
    Retry,
    Snooze,
    Task,
    aonce,
    apublish,
    call_with_soft_timeout,
    consume_once,
    once,
    publish,
    schedule,
    task,
)
from django_pgqueue.exceptions import InvalidTaskOption, TaskTimeout, UnknownTask
from django_pgqueue.models import (
    Changed,
    Effect,
    ErrorRecord,
    Failed,
    HistoryEntry,
    Job,
    JobAttempt,
    JobQuerySet,
    QueueStats,
    Schedule,
    Stats,
    Status,
    Succeeded,
    Worker,
    WorkersChanged,
)
from django_pgqueue.overrides import LimitChange, Override, list_overrides, override_limit, reset_limit
from django_pgqueue.problems import Problem, find_problems
from django_pgqueue.testing import (
    aadvance_time,
    aassert_enqueued,
    advance_time,
    arun_jobs,
    assert_enqueued,
    assert_not_enqueued,
    capture_jobs,
    run_jobs,
)
from django_pgqueue.views import metrics

API = Quota("api", "10/s", burst=5)


def tenant_of(order_id: int) -> str:
    return f"tenant:{order_id // 100}"


def backoff(exception: BaseException, task_result: JobResult[Any]) -> timedelta | None:
    return None if isinstance(exception, KeyError) else timedelta(seconds=task_result.attempts)


def charge(cents: int, *, key: str = "") -> Decimal:
    return Decimal(cents) / 100


async def acharge(cents: int) -> Decimal:
    return charge(cents)


@task(takes_context=True)
def flag(context: Context, order_id: int) -> str:
    assert_type(context.dead_letter, DeadLetter | None)
    return context.dead_letter.message if context.dead_letter else ""


@task(on_dead_letter=flag, backoff=backoff, limit_key=tenant_of, max_running=2, fail_on=[KeyError], timeout="5m")
def pay(order_id: int) -> Decimal:
    API.acquire()
    assert_type(once("charge", charge, 150, key="a"), Decimal)
    assert_type(once("charge", charge, 150, nothing_happened=ConnectionRefusedError), Decimal)
    return once(f"charge:{order_id}", charge, 150, key="a", unknown="repeat")


@task(job_key="order:{order_id}", if_exists="debounce", delay="5s", max_delay=60, cancel_on=LookupError)
async def refund(order_id: int) -> Decimal:
    await API.aacquire(2)
    await apublish("orders.refunded", {"order": order_id})
    assert_type(await aonce("refund", acharge, -150, unknown="fail"), Decimal)
    return await aonce("refund", acharge, -150)


@schedule("0 3 * * *", timezone="Europe/Berlin", missed="skip")
@task(takes_context=True, atomic=True)
def export(context: Context) -> int:
    context.progress(1, 2, "half")
    context.metadata["position"] = 1
    context.save_metadata(at_once=True)
    context.update_job(max_attempts=context.max_attempts + 1)
    if context.cancelled:
        raise Cancel("not needed")
    try:
        return call_with_soft_timeout(lambda: 1, "5s", TimeoutError)
    except TaskTimeout as timeout:
        timeout.dismiss()
        raise Fail("too slow") if context.is_last_attempt else Retry("1m") from timeout


@task(takes_context=True)
def summarize(context: Context) -> list[int]:
    counts = assert_type(context.task_result.dependency_counts(), DependencyCounts)
    if not counts.is_finished:
        raise Snooze(5)
    assert_type(context.task_result.dependency_jobs().waiting(), JobQuerySet[Job])
    assert_type(context.task_result.task.module_path, str)
    assert_type(context.dependencies[0], JobResult[Any])
    return [part.job_id for part in context.dependencies[:10] if not part.is_missing]


@task(takes_context=True)
async def gather(context: Context) -> list[int]:
    return [part.job_id async for part in context.dependencies]


@django_task
def plain() -> None: ...


@consume_once(tenant_of)
def receive(order_id: int) -> None:
    with consume_once(order_id, consumer="stock") as is_new:
        assert_type(is_new, bool)
    assert_type(publish("orders.paid", {"order": order_id}, key=f"order:{order_id}"), str)


class TenantMiddleware:
    def process_enqueue(self, task: Task, metadata: dict[str, Any]) -> None:
        metadata["queue"] = task.queue_name

    def __call__(self, context: Context, run: Callable[[], object]) -> object:
        return run() if context.task_result.job_id else None


def enqueuing(key: UUID, at: datetime) -> None:
    first = refund.using(job_key=at.date(), run_after=at, expires="1h", metadata={"by": "ann"}).enqueue(7)
    ids = pay.using(limit_key=key).enqueue_many([[1], {"order_id": 2}], job_keys=["1", None])
    summary = summarize.using(depends_on=[first, plain.enqueue(), *ids], on_dependency_failure="run").enqueue()
    assert_type(summary.wait("10s").return_value, list[int])
    assert_type(summary.progress, Progress | None)
    assert_type(summary.cancel(by="ann") and summary.is_cancelled, bool)
    assert_type(summary.dependency_jobs().filter(status="failed").requeue(limit=10), Changed)
    try:
        pay.using(priority=1_000)
    except InvalidTaskOption, UnknownTask:
        API.pause("1m")


def jobs() -> None:
    assert_type(Job.objects.for_task(pay), JobQuerySet[Job])
    assert_type(Job.objects.for_task(plain).live().get(), Job)
    assert_type(Job.objects.dry_run(), JobQuerySet[Job])
    assert_type(Job.objects.live(), JobQuerySet[Job])
    assert_type(Job.objects.waiting(), JobQuerySet[Job])
    assert_type(Job.objects.defer("args"), JobQuerySet[Job])
    assert_type(Job.objects.filter(status=Status.FAILED).edit_and_requeue({"order_id": 2}, each_batch=print), Changed)
    job = Job.objects.get(pk=1)
    assert_type(job.task_path, str)
    assert_type(job.finished_at, datetime | None)
    assert_type(job.history_entries, list[HistoryEntry])
    assert_type(job.dependency_jobs(), JobQuerySet[Job])
    assert_type(job.failed_attempts.get(), JobAttempt)
    assert_type(job.run_again(), Job | None)
    for claimed in Job.objects.claim("importer:1", limit=10):
        Job.objects.renew([claimed.claim])
        Job.objects.settle([Succeeded(claimed.claim, json.dumps(1)), Failed(claimed.claim, ErrorRecord.of(OSError()))])


def operating(request: HttpRequest) -> HttpResponse:
    assert_type(Worker.objects.alive().drain(), WorkersChanged)
    assert_type(Worker.objects.filter(hostname="app-3").expected().get(), Worker)
    assert_type(Worker.objects.resume(), WorkersChanged)
    assert_type(Effect.objects.filter(key="charge").get(), Effect)
    assert_type(Schedule.for_task(pay, "hourly", every="1h", args=[1]).next_runs(3), list[datetime])
    assert_type(Schedule.objects.filter(is_enabled=True).get(), Schedule)
    stats = assert_type(Job.objects.stats(hours=24), Stats)
    assert_type(stats.queues[0], QueueStats)
    assert_type(stats.tasks[0].ran.count, int)
    assert_type(override_limit(pay.using(limit_key="tenant:7"), max_running=1, duration="2h"), LimitChange)
    assert_type(reset_limit(pay), LimitChange | None)
    assert_type(list_overrides(), list[Override])
    assert_type(find_problems(), list[Problem])
    return metrics(request, token="secret")


def in_a_test() -> None:
    with capture_jobs() as captured:
        pay.enqueue(1)
    assert_type(captured[0], Job)
    assert_type(captured[:1], list[Job])
    assert_type(captured.assert_enqueued(pay, order_id=1), Job)
    assert_type(assert_enqueued(pay, 1), Job)
    assert_not_enqueued(plain)
    assert_type(run_jobs(raise_errors=True)[0].job_id, int)
    assert_type(advance_time("1h")[0].progress, Progress | None)


async def in_an_async_test() -> None:
    async with capture_jobs() as captured:
        await (await refund.aenqueue(1)).await_finished()
    assert_type(len(captured), int)
    assert_type(await aassert_enqueued(refund, 1), Job)
    assert_type(await arun_jobs(), list[JobResult[Any]])
    assert_type(await aadvance_time("1h"), list[JobResult[Any]])
