"""Failing tasks, paused tasks with a backlog, and an incident that combines them with other problems."""

from datetime import timedelta

from django.db import connection
from django.utils import timezone

from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.models import Job, TaskPause
from tests.support.features.monitoring import make_worker
from tests.support.jobs import build_job, make_attempt, make_job

POD = "shop-worker-default-6d5f7c8b9a-q7wzn"
FAILURES = {
    "send_receipt": ("builtins.ConnectionRefusedError", "[Errno 111] Connection refused by smtp.example.org:587"),
    "charge_card": ("shop.payments.ProviderUnavailable", "The provider answered with 503 Service Unavailable."),
    "update_search_index": ("builtins.TimeoutError", "HTTPSConnectionPool(host='search'): Read timed out. " * 9),
    "export_orders": ("builtins.OSError", "No space left on device"),
    "synchronize_subscriptions_of_customer": ("builtins.KeyError", "'plan'"),
}


def stage():
    """Five tasks are failing, a worker is dead, another is draining, and a task and two queues are paused."""
    now = timezone.now()
    later = now + timedelta(minutes=4)  # alive for the whole test, but not taken for a change of the clock
    for name, (error_class, message) in FAILURES.items():
        fail(f"shop.tasks.{name}", error_class=error_class, message=message)
    make_worker(f"{POD}:1:4c1d9e2a", seen_at=later)
    make_worker(f"{POD}:2:80b3f6d1", seen_at=now - timedelta(minutes=5))
    make_worker(f"{POD}:3:19a9bb6f", seen_at=later, drained_at=now)
    paused_tasks.pause(connection, "shop.tasks.resize_image", "ada", "The thumbnails are corrupt", seconds=7_200)
    TaskPause.objects.update(paused_at=later)  # Workers have time left to acknowledge it.
    postpone("shop.tasks.resize_image", 137)
    for queue_name in ("email", "slow"):
        paused_queues.pause(connection, "default", queue_name, "ada", "The provider is down. " * 3, 7_200)


def fail(task_path, job=None, **attempt):
    """Create a dead letter that has just failed, with the columns *job* and *attempt*."""
    dead_letter = make_job("failed", task_path=task_path, attempts=1, **job or {})
    make_attempt(dead_letter, ended_at=timezone.now(), **attempt)
    return dead_letter


def postponed_columns(seconds=600):
    """The columns of a job that a worker has postponed until *seconds* from now."""
    due = timezone.now() + timedelta(seconds=seconds)
    delay = timedelta(seconds=paused_tasks.POSTPONE_SECONDS + paused_tasks.MARK_SECONDS)
    return {"claimed_at": due - delay, "available_at": due}


def postpone(task_path, count=1, **columns):
    Job.objects.bulk_create(build_job(task_path=task_path, **postponed_columns() | columns) for _ in range(count))
