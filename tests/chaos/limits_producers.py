"""
The producers of `limits_trial` that use orders and limits.

As a program, this is a web process of whichever release is on the import path. It enqueues until its standard input is
closed, and then for one more cycle. It exits with 1 at the first error.
"""

import itertools
import os
import random
import select
import sys
import threading
import time

import django

PAIRED = 3
PAIRS = itertools.count()
CYCLE_SECONDS = 12.0  # Time for each producer to run once.


def produce(seed, cycles):
    """Run all producers *cycles* times, each in its own thread."""
    pairs = threading.Barrier(PAIRED)
    threads = [
        in_thread(enqueue_in_order, times=cycles),
        in_thread(enqueue_limited, times=cycles),
        *(in_thread(enqueue_in_pairs, priority, pairs, times=cycles) for priority in range(PAIRED)),
        *(in_thread(enqueue_slowly, seed + number, times=cycles) for number in range(2)),
    ]
    for thread in threads:
        thread.join()


def enqueue_stopped_order():
    """The second of these jobs is a dead letter, and holds the others back, until the trial fixes its task."""
    from tests.support.app import lane_tasks

    lane_tasks.stops_its_order.enqueue_many(["strict-stopped", number == 1] for number in range(4))


def enqueue_in_order():
    """Enqueue 30 ordered jobs for each of 20 customers from one session, half of them in bulk."""
    from tests.support.app import lane_tasks

    for _ in range(3):
        for _ in range(5):
            for customer in range(20):
                lane_tasks.in_order.enqueue(f"strict{customer}")
        lane_tasks.in_order.enqueue_many([f"strict{customer}"] for _ in range(5) for customer in range(20))
        time.sleep(2.0)


def enqueue_slowly(seed):
    """Enqueue with shared keys in transactions that stay open for up to a second."""
    from django.db import transaction

    from tests.support.app import lane_tasks as tasks

    choice = random.Random(seed)
    for _ in range(12):
        with transaction.atomic():
            for _ in range(10):
                limited = choice.choice([tasks.one_at_once, tasks.two_at_once, tasks.three_at_once])
                limited.using(priority=choice.randrange(3)).enqueue("shared")
                tasks.in_order.using(priority=choice.randrange(3)).enqueue(f"loose{choice.randrange(5)}")
            tasks.without_key.enqueue()
            time.sleep(choice.uniform(0.0, 1.0))


def enqueue_in_pairs(priority, barrier):
    """Enqueue into an empty group simultaneously, so that two workers may each see a different job first."""
    from tests.support.app import lane_tasks

    task = lane_tasks.in_order.using(priority=priority)
    for _ in range(300):
        barrier.wait()
        task.enqueue(f"pair{next(PAIRS) // PAIRED}")
        time.sleep(0.01)


def enqueue_limited():
    from tests.support.app import lane_tasks as tasks

    for _ in range(60):
        tasks.one_at_once.enqueue("one")
        tasks.two_at_once.enqueue("two")
        tasks.three_at_once.enqueue("three")
        tasks.ten_a_second.enqueue("rate")
        tasks.three_at_once.using(queue_name="email", priority=1).enqueue("three")
        tasks.without_key.enqueue()
        time.sleep(0.1)


def in_thread(function, *arguments, times=1):
    from django.db import connections

    def run():
        try:
            for _ in range(times):
                function(*arguments)
        finally:
            connections.close_all()

    thread = threading.Thread(target=run, name=function.__name__)
    thread.start()
    return thread


def _exit_after_error(arguments):
    threading.__excepthook__(arguments)
    os._exit(1)


def main(seed):
    threading.excepthook = _exit_after_error
    django.setup()
    enqueue_stopped_order()
    print(sys.modules["django_pgqueue"].__file__, flush=True)
    while not select.select([sys.stdin], [], [], 0)[0]:
        produce(seed, cycles=1)
    produce(seed, cycles=1)


if __name__ == "__main__":
    main(int(sys.argv[1]))
