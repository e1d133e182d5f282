"""The statistics, workers and jobs of a shop on an ordinary day, for pictures of the overview and the Tasks page."""

import json
import math
import random
from datetime import timedelta

from django.utils import timezone

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.models import Figures, Job, Worker
from tests.support.jobs import build_job, make_attempt

# Task: queue, attempts per minute, typical seconds, and failure rate.
TASKS = {
    "shop.tasks.update_search_index": ("default", 120, 0.04, 0),
    "shop.tasks.send_receipt": ("email", 35, 0.4, 0.002),
    "shop.tasks.charge_card": ("default", 30, 1.1, 0.02),
    "shop.tasks.resize_image": ("default", 12, 2.6, 0),
    "shop.tasks.send_login_code": ("email", 8, 0.3, 0),
    "warehouse.tasks.sync_stock": ("slow", 2, 14, 0.06),
    "reports.tasks.export_orders": ("slow", 0.3, 95, 0),
}
OUTAGE_MINUTES = range(14, 22)  # the mail server was down this many minutes ago


def fill():
    now = timezone.now()
    _fill_statistics(now)
    for name, queues in (
        ("web-1:4711", ["default", "email"]),
        ("web-2:5120", ["default", "email"]),
        ("batch-1:812", ["slow"]),
    ):
        Worker.objects.create(
            name=name,
            hostname=name.partition(":")[0],
            process_id=int(name.partition(":")[2]),
            backend="default",
            queues=", ".join(queues),
            serves={"named": queues, "excluded": []},
            concurrency=4 if "slow" in queues else 8,
            is_claiming=True,
            started_at=now - timedelta(hours=9),
            seen_at=now + timedelta(minutes=4),  # alive for the whole test, but not taken for a change of the clock
            turned_at=now + timedelta(minutes=4),
        )
    paths = list(TASKS)
    for worker, task, seconds in (
        ("web-1:4711", 2, 1),
        ("web-1:4711", 3, 2),
        ("web-2:5120", 1, 0),
        ("batch-1:812", 6, 48),
    ):
        claim = {"claimed_by": f"{worker}:1:a", "claimed_at": now - timedelta(seconds=seconds)}
        _jobs(1, "running", paths[task], lease_until=now + timedelta(minutes=5), **claim)
    _jobs(23, "pending", paths[0])
    failed_at = now - timedelta(minutes=OUTAGE_MINUTES.start)
    for job in _jobs(12, "failed", paths[1], attempts=1, finished_at=failed_at):
        make_attempt(
            job,
            message="[Errno 111] Connection refused",
            error_class="builtins.ConnectionRefusedError",
            fingerprint="9c41e07b5d2a86f3",
            ended_at=failed_at,
        )


def _jobs(count, status, task_path, **columns):
    queue_name = TASKS[task_path][0]
    return Job.objects.bulk_create(
        build_job(status, task_path=task_path, queue_name=queue_name, **columns) for _ in range(count)
    )


def _fill_statistics(now):
    rng = random.Random(3)
    rows = []
    for minutes_ago in (*range(60), *range(60, 1_440, 15)):
        minutes = 1 if minutes_ago < 60 else 15
        load = (
            (0.65 + 0.35 * math.cos(minutes_ago / 229))
            * (1 + 0.2 * math.sin(minutes_ago / 6))
            * rng.uniform(0.85, 1.15)
        )
        counters = TaskCounters()
        for task_path, (queue_name, rate, seconds, failure_rate) in TASKS.items():
            attempts = int(rate * minutes * load + rng.random())
            counts = counters.of(queue_name, task_path)
            is_down = task_path.endswith("receipt") and minutes_ago in OUTAGE_MINUTES
            counts.retried = int(attempts * (0.9 if is_down else failure_rate) + rng.random())
            counts.failed = 1 + minutes_ago % 2 if is_down else 0
            counts.done = max(0, attempts - counts.retried - counts.failed)
            samples = range(min(attempts, 40))
            counts.ran.observe(*(seconds * rng.lognormvariate(0, 0.4) for _ in samples))
            counts.ran.seconds = seconds * attempts
            counts.waited.observe(*(0.03 * load**3 * rng.lognormvariate(seconds > 5, 1) for _ in samples))
        rows.append(Figures(at=now - timedelta(minutes=minutes_ago), tasks=json.loads(counters.to_json())))
    Figures.objects.bulk_create(rows)
