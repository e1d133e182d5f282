"""Driver for the backends of Django's Tasks framework: this project, django-tasks-db and django-ox."""

import asyncio
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from multiprocessing import get_context

import django

django.setup()

from asgiref.sync import ThreadSensitiveContext  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import connection, transaction  # noqa: E402

from ..project import tasks, work  # noqa: E402
from ..record import record  # noqa: E402
from .common import OPTIONS, Timer, enqueue, print_result  # noqa: E402

TASK = tasks.BY_SHAPE[os.environ.get("BENCH_SHAPE") or "plain"]


def main(arguments: list[str]) -> None:
    match arguments:
        case ["install"]:
            work.install()
            print_result()
        case ["loop", count, slots]:
            timer = Timer()
            _loop(range(int(count)), int(slots))
            timer.print_result()
        case ["loop", count, slots, processes]:
            _loop_in_processes(int(count), int(slots), int(processes))
        case ["io-loop", count, slots]:
            asyncio.run(_io_loop(int(count), int(slots)))
            signal.pause()  # Like a worker, run until stopped.
        case ["http-loop", count, slots]:
            asyncio.run(_in_slots(int(count), int(slots), work.request))
            signal.pause()
        case ["download-loop", count, slots]:
            asyncio.run(_in_slots(int(count), int(slots), work.download_in_a_span))
            signal.pause()
        case ["future", queues]:
            for number in range(int(queues)):
                TASK.using(queue_name=f"queue-{number}", run_after=datetime.now(UTC) + timedelta(days=1)).enqueue(-1)
            print_result()
        case ["call", count]:
            _call(int(count))
        case ["pause-task" | "resume-task" as subcommand]:
            timer = Timer()
            call_command("pgqueue", subcommand, TASK.module_path)
            timer.print_result()
        case ["statement"]:
            print_result(statement=_statement_of_enqueue())
        case ["transactions", count, per_second, first, longest_ms, clients]:
            _in_transactions(int(count), float(per_second), int(first), float(longest_ms) / 1_000, int(clients))
        case ["beside-a-long-one", count, per_second, first]:
            _during_long_transaction(count, per_second, first)
        case ["claims", count, *limits]:
            from .claims import time_claims

            print_result(**time_claims(int(count), map(int, limits)))
        case ["page", url]:
            from .pages import time_page

            print_result(**time_page(url))
        case ["operate", text]:
            from .pages import time_request

            print_result(**time_request(text))
        case ["fan-in", count, on_failure]:
            _fan_in(int(count), on_failure)
        case ["publish", topic, count, keys]:
            _publish(topic, int(count), int(keys))
        case _:
            connection.ensure_connection()
            enqueue(arguments, TASK.enqueue, _bulk, lambda number: TASK.using(priority=10).enqueue(number))


def _bulk(numbers: range) -> None:
    if hasattr(TASK, "enqueue_many"):
        TASK.enqueue_many([[number] for number in numbers])
    elif hasattr(TASK.get_backend(), "enqueue_many"):
        TASK.get_backend().enqueue_many(TASK, [((number,), {}) for number in numbers])
    else:
        with transaction.atomic():
            for number in numbers:
                TASK.enqueue(number)


def _fan_in(count: int, on_failure: str) -> None:
    """Enqueue *count* jobs and one more, which depends on them unless *on_failure* is empty."""
    began = time.monotonic()
    with transaction.atomic():
        ids = TASK.enqueue_many([[number] for number in range(count)])
        last = TASK.using(depends_on=ids, on_dependency_failure=on_failure) if on_failure else TASK
        last.enqueue(count)
    print_result(seconds=time.monotonic() - began)


def _publish(topic: str, count: int, keys: int) -> None:
    from django_pgqueue import publish

    with transaction.atomic():
        for number in range(count):
            publish(topic, {"order": number}, key=f"order:{number % keys}" if keys else None)
    print_result()


def _call(count: int) -> None:
    """Time calling the task function directly."""
    timer = Timer()
    for number in range(count):
        TASK.func(number)
    timer.print_result()


def _loop_in_processes(count: int, slots: int, processes: int) -> None:
    """Divide the calls and the slots of `_loop` among forks of this process."""
    forks = [
        get_context("fork").Process(target=_loop, args=(range(number, count, processes), slots // processes))
        for number in range(processes)
    ]
    timer = Timer()
    for fork in forks:
        fork.start()
    for fork in forks:
        fork.join()
        assert fork.exitcode == 0
    timer.print_result()


def _loop(all_numbers: range, slots: int) -> None:
    """Call the function for each of *all_numbers* without a queue, spread over *slots* threads or coroutines."""
    parts = [all_numbers[slot::slots] for slot in range(slots)]

    def call_each(numbers: range) -> None:
        for number in numbers:
            TASK.func(number)

    async def await_each(numbers: range) -> None:
        async with ThreadSensitiveContext():
            for number in numbers:
                await TASK.func(number)

    async def await_all() -> None:
        await asyncio.gather(*map(await_each, parts))

    if asyncio.iscoroutinefunction(TASK.func):
        asyncio.run(await_all())
    else:
        threads = [threading.Thread(target=call_each, args=(numbers,)) for numbers in parts]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


async def _io_loop(count: int, slots: int) -> None:
    """Do the work of *count* ``io`` jobs in *slots* coroutines, with a thread for each connection of the pool."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(OPTIONS["connections"]))

    async def read_wait_save(number: int) -> None:
        with work.recorded_at_end(number):
            counter = await asyncio.to_thread(work.read_and_release, number)
            await asyncio.sleep(work.WAIT_SECONDS)
            await asyncio.to_thread(work.save_and_release, counter)

    await _in_slots(count, slots, read_wait_save)


async def _in_slots(count: int, slots: int, function) -> None:
    numbers = iter(range(count))

    async def run_each() -> None:
        for number in numbers:
            await function(number)

    await asyncio.gather(*(run_each() for _ in range(slots)))


def _statement_of_enqueue() -> str:
    """Return the SQL that `enqueue` sends, with its parameters inlined."""
    sent = []

    def watch(execute, sql, parameters, many, context):
        sent.append(connection.ops.compose_sql(sql, parameters))
        return execute(sql, parameters, many, context)

    with transaction.atomic(), connection.execute_wrapper(watch):
        TASK.enqueue(0)
        transaction.set_rollback(True)
    return ";\n".join(" ".join(text.split()) for text in sent if "SAVEPOINT" not in text)


def _in_transactions(count: int, per_second: float, first: int, longest: float, clients: int) -> None:
    """Enqueue at a steady rate from many *clients*, keeping each transaction open for up to *longest* seconds."""
    timer = Timer()
    rng = random.Random(1)
    waits = [rng.uniform(0, longest) for _ in range(count)]
    indexes = iter(range(count))
    lock = threading.Lock()
    began = time.monotonic() + 1  # Give all clients time to connect.

    def client() -> None:
        connection.ensure_connection()
        while True:
            with lock:
                index = next(indexes, None)
            if index is None:
                break
            time.sleep(max(began + index / per_second - time.monotonic(), 0))
            with transaction.atomic():
                TASK.enqueue(first + index)
                if longest:
                    time.sleep(waits[index])
            record(first + index)
        connection.close()

    threads = [threading.Thread(target=client) for _ in range(clients)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    timer.print_result()


def _during_long_transaction(count: str, per_second: str, first: str) -> None:
    """Enqueue at a steady rate while another transaction, which enqueued the last job, stays open."""

    def paced() -> None:
        enqueue(["paced", count, per_second, first], TASK.enqueue, _bulk)
        connection.close()

    with transaction.atomic():
        TASK.enqueue(int(first) + int(count))
        others = threading.Thread(target=paced)
        others.start()
        others.join()


if __name__ == "__main__":
    main(sys.argv[1:])
