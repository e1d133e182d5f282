"""Driver for Celery tasks, with Redis or this project as the broker."""

import os
import sys

import django

django.setup()

from django.db import transaction  # noqa: E402

from ..project import work  # noqa: E402
from ..project.celery import BY_SHAPE, app  # noqa: E402
from .common import enqueue, print_result  # noqa: E402

TASK = BY_SHAPE[os.environ.get("BENCH_SHAPE") or "plain"]


def main(arguments: list[str]) -> None:
    match arguments:
        case ["install"]:
            work.install()
            print_result()
        case ["worker", *flags]:
            app.worker_main(["--quiet", "worker", *flags])
        case _:
            with app.producer_or_acquire() as producer:
                producer.connection.ensure_connection()
            enqueue(arguments, TASK.delay, _bulk, lambda number: TASK.apply_async([number], priority=0))


def _bulk(numbers: range) -> None:
    with transaction.atomic(), app.producer_or_acquire() as producer:  # The transaction is for the bridge.
        for number in numbers:
            TASK.apply_async([number], producer=producer)


if __name__ == "__main__":
    main(sys.argv[1:])
