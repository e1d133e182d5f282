"""Check the cells with two workers."""

import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from django.core.management import call_command
from django.db import connection
from django.tasks.exceptions import InvalidTask

from django_pgqueue.models import Job
from tests.support.helpers import run_sql, wait_until
from tests.support.workers.processes import FreshWorker

from . import journal, tasks
from .columns import OTHER_QUEUE, TENANT
from .table import cells_of

CELLS_AT_ONCE = 16
SLOTS = 2 * CELLS_AT_ONCE + 8  # of each worker. A cell keeps up to two jobs running.


def check(labels, folder):
    """Return the problems of each of *labels*. An empty list means that its cell has passed."""
    call_command("migrate", run_syncdb=True, verbosity=0)
    run_sql(f"CREATE SCHEMA {TENANT}; CREATE TABLE {TENANT}.app_mark (LIKE app_mark INCLUDING ALL)")
    cells = [(label, cell) for label in labels for cell in cells_of(label)]
    problems = {label: [] for label in labels}

    def check_those(condition):
        chosen = [(label, cell) for label, cell in cells if condition(cell)]
        with ThreadPoolExecutor(CELLS_AT_ONCE) as pool:
            for (label, _), found in zip(chosen, pool.map(_problems_of, [cell for _, cell in chosen]), strict=True):
                problems[label] += found

    queues = ("--queue", "default", "--queue", OTHER_QUEUE)
    with _worker(folder / "older.log", *queues), _worker(folder / "newest.log", *queues, "--queue", "newest"):
        with _newest_worker_busy():
            check_those(lambda cell: cell.newest_is_busy)
        check_those(lambda cell: not cell.newest_is_busy and "timeout" not in cell.column.options)
        # After a timeout, a worker may replace its child, which would interrupt the jobs of other cells.
        check_those(lambda cell: "timeout" in cell.column.options)
    return problems


def _problems_of(cell):
    try:
        cell.column.check(cell)
    except InvalidTask as error:
        return [f"Refused: {error}"]
    except Exception, SystemExit:
        jobs = Job.objects.filter(args__0__startswith=f"{cell.name}.").order_by("pk")
        rows = jobs.values_list("pk", "args__0", "status", "attempts", "lane", "last_error")
        events = [" ".join(event) for event in journal.events(cell.name)]
        return ["\n".join([f"In {cell.name}:", traceback.format_exc(), *map(str, rows), *events])]
    finally:
        for call in cell.calls:
            journal.tell(call.name)
        connection.close()
    return []


@contextmanager
def _worker(log_file, *flags):
    worker = FreshWorker(
        log_file, "--concurrency", str(SLOTS), *flags, DJANGO_SETTINGS_MODULE=f"{__package__}.settings"
    )
    try:
        yield worker.wait_ready()
    finally:
        worker.kill_all()


@contextmanager
def _newest_worker_busy():
    """Fill its slots from a queue that only it serves. It still serves the other queues."""
    journal.tell("occupying", "wait")
    tasks.occupy_a_slot.enqueue_many([["occupying"]] * SLOTS)
    wait_until(lambda: len(journal.events("occupying")) == SLOTS, "the newest worker to be busy")
    yield
    journal.tell("occupying")
