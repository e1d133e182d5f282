"""Set up workers, statistics and overdue jobs, and read what monitoring reports about them."""

import json

from django.tasks import task_backends

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.db.workers import WorkerReport, report_worker
from django_pgqueue.models import Figures, Worker
from django_pgqueue.monitoring import doctor, health
from django_pgqueue.problems import find_problems
from tests.support.helpers import actor, run_sql
from tests.support.jobs import enqueue_jobs


def make_worker(name="web-1", using=None, **columns):
    defaults = {"hostname": name, "process_id": 1, "backend": "default", "queues": "*", "concurrency": 4}
    named = columns["queues"].split(", ") if "queues" in columns else []
    defaults |= {"serves": {"named": named, "excluded": []}, "is_claiming": True}
    return Worker.objects.db_manager(using).create(name=name, **defaults | columns)


def append(minutes_ago=0, queue_name="default", task_path="shop.tasks.send_receipt", **counts):
    """Append a row as a worker does."""
    counters = TaskCounters()
    for name, count in counts.items():
        setattr(counters.of(queue_name, task_path), name, count)
    row = Figures.objects.create(tasks=json.loads(counters.to_json()))
    run_sql("UPDATE django_pgqueue_figures SET at = at - %s * interval '1 min' WHERE id = %s", [minutes_ago, row.pk])


def fail(count=1, minutes_ago=0, **changes):
    """Create dead letters."""
    ids = enqueue_jobs(count, **changes)
    run_sql(
        "UPDATE django_pgqueue_job SET status = 'failed', finished_at = clock_timestamp() - %s * interval '1 min'"
        " WHERE id = ANY(%s)",
        [minutes_ago, ids],
    )
    return ids


DUE = "UPDATE django_pgqueue_job SET available_at = clock_timestamp() - make_interval(secs => %s) WHERE id = %s"


def run_checks(alias="default", queue_names=(), **options):
    """The checks by their names."""
    scope = health.Scope.for_backend(task_backends[alias], queue_names, **options)
    return {check.name: check for check in health.run_checks(scope)}


def register_fake_worker(
    name="w", *, named=(), excluded=(), backend="default", hostname="h", seconds_since_loop=0.0, seconds_since_seen=0.0
):
    """Insert the row that a worker's heartbeat would have written *seconds_since_seen* seconds ago."""
    with actor() as connection:
        serves = json.dumps({"named": named, "excluded": excluded})
        report_worker(connection, WorkerReport(name, hostname, 1, backend, "*", serves, 4, seconds_since_loop))
    run_sql(
        "UPDATE django_pgqueue_worker SET seen_at = seen_at - make_interval(secs => %s) WHERE name = %s",
        [seconds_since_seen, name],
    )


def make_due_since(job_id, seconds):
    """Make a job due since *seconds* ago."""
    run_sql(DUE, [seconds, job_id])


def findings():
    """The doctor's findings by kind. The last of each kind wins."""
    return {problem.kind: problem for problem in doctor.examine("default")}


def problems(kind=None):
    """The current problems, optionally only those of one *kind*."""
    return [problem for problem in find_problems() if kind in (None, problem.kind)]
