"""Code as a project would write it. Type checkers must reject exactly the lines marked ``# error``."""

from datetime import timedelta
from typing import Any, assert_type

from django_pgqueue import Context, JobResult, Task, once, schedule, task
from django_pgqueue.models import Job, JobQuerySet
from django_pgqueue.testing import run_jobs


@task
def add(a: int, b: int = 0) -> int:
    return a + b


@task(queue_name="email", max_attempts=3, job_key="{order_id}", if_exists="replace")
def send_receipt(order_id: int, *, copy_to: str | None = None) -> str:
    return f"{order_id} {copy_to}"


@task(takes_context=True)
def export(context: Context, name: str) -> list[str]:
    return [name] * context.attempt


@task
async def fetch(url: str) -> bool:
    return bool(url)


@task(takes_context=True, timeout=5)
async def crawl(context: Context, depth: int) -> float:
    return depth / context.attempt


@schedule(every=timedelta(hours=1), args=[7])
@task(priority=-10)
def clean_up(days: int) -> None: ...


@task(takes_context=True)
def flag_order(context: Context, order_id: int) -> None: ...


@task(on_dead_letter=flag_order)
async def ship(order_id: int) -> str:
    return str(order_id)


@task(takes_context=True, on_dead_letter=flag_order)
def pack(context: Context, order_id: int) -> int:
    return context.attempt


def handlers() -> None:
    def by_name(order_id: str) -> None: ...

    def by_customer(customer_id: int) -> None: ...

    def with_context(context: Context, order_id: int, note: str) -> None: ...

    assert_type(ship.enqueue(order_id=1).return_value, str)
    assert_type(pack.enqueue(1).return_value, int)
    pack.enqueue("1")  # error
    task(on_dead_letter=flag_order)(by_name)  # error
    task(on_dead_letter=flag_order)(by_customer)  # error
    task(takes_context=True, on_dead_letter=flag_order)(with_context)  # error
    task(on_dead_letter=by_name)  # error


def arguments() -> None:
    add.enqueue(1, b=2)
    add.enqueue("x")  # error
    add.enqueue()  # error
    add.enqueue(1, c=2)  # error
    send_receipt.using(priority=5).enqueue(1, copy_to="me")
    send_receipt.using(priority=5).enqueue(1, cpoy_to="me")  # error
    export.enqueue("orders")
    export.enqueue(1)  # error
    crawl.enqueue("deep")  # error
    clean_up.enqueue("7")  # error
    add.call("x")  # error


def options() -> None:
    task(max_atempts=3)  # error
    task(timeout=[5])  # error
    task(backoff=[1, 5.5, "1m"])
    add.using(depends_on=Job.objects.all())
    task(if_exists="overwrite")  # error
    task(on_failure="stop")  # error
    add.using(if_exists="overwrite")  # error
    add.using(run_after=timedelta(minutes=5), expires="1h", timeout=1.5, metadata={"tenant": "acme"}).enqueue(1)
    add.using(depends_on=[add.enqueue(1), *add.enqueue_many([[2]])], on_dependency_failure="run").enqueue(3)
    add.using(on_dependency_failure="ignore")  # error
    assert_type(add.enqueue(1).wait(timeout=5).return_value, int)
    add.using(priorty=1)  # error
    add.using(job_key=7)  # error


def results(context: Context) -> None:
    assert_type(add.enqueue(1), JobResult[int])
    assert_type(add.enqueue(1).created, bool)
    assert_type(add.enqueue(1).dependency_counts().done, int)
    assert_type(once("key", len, "text"), int)
    once("key", abs_of, "text")  # error
    once("key", abs_of, 1, unknown="retry")  # error
    assert_type(add.get_result("1").return_value, int)
    assert_type(send_receipt.using(priority=5).enqueue(1).return_value, str)
    assert_type(export.enqueue("orders").return_value, list[str])
    assert_type(fetch.enqueue("/").return_value, bool)
    assert_type(crawl.enqueue(2).return_value, float)
    assert_type(add.enqueue_many([[1], [2]]), list[str])
    assert_type(add.enqueue(1).job_id, int)
    assert_type(add.call(1), int)
    assert_type(export.call(context, "orders"), list[str])
    assert_type(task(abs_of, priority=1).enqueue(1).return_value, int)


async def async_results() -> None:
    assert_type((await fetch.aenqueue("/")).return_value, bool)
    assert_type((await add.aget_result("1")).return_value, int)
    assert_type(await fetch.acall("/"), bool)
    await fetch.aenqueue(1)  # error


def abs_of(number: int) -> int:
    return abs(number)


def annotations(any_task: Task[..., Any], counter: Task[[int], int]) -> None:
    any_task.enqueue("anything")
    counter.enqueue("x")  # error


def jobs() -> None:
    assert_type(Job.objects.filter(status="failed").requeue().changed, int)
    assert_type(Job.objects.using("default").exclude(priority=0).order_by("pk").cancel().busy, int)
    assert_type(Job.objects.filter(status="failed").get(), Job)
    assert_type(Job.objects.get(pk=1).requeue().changed, int)
    assert_type(Job.objects.prune(timedelta(days=7)), int)
    assert_type(Job.objects.claim("me")[0].task_path, str)
    Job.objects.filter(status="failed").reqeue()  # error
    Job.objects.filter(status="failed").claim("me")  # error
    assert_type(Job.objects.get(pk=1).failed_attempts.count(), int)
    requeue(Job.objects.filter(status="failed"))


def requeue(jobs: JobQuerySet[Job]) -> int:
    return jobs.requeue().changed


def backoff(exception: Exception, task_result: JobResult[Any]) -> float:
    return task_result.attempts


def in_a_test() -> None:
    task(backoff=backoff)
    assert_type(run_jobs(limit=1)[0].id, str)
    run_jobs(limt=1)  # error
