"""
The stats as metrics for Prometheus, in the words of ``prometheus-client``.

Counters and histograms are running totals; see `db.statistics`.

Labels have a bound, because a project may have a queue for each of its customers.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from django_pgqueue.core.counters import BUCKET_BOUNDS, MAX_TASKS, Counts, Histogram
from django_pgqueue.db import statistics
from django_pgqueue.models import Job, Schedule
from django_pgqueue.models.managers import jobs_database
from django_pgqueue.models.stats import QueueStats, empty_queue
from django_pgqueue.problems import reading

MAX_QUEUES = 200

# What a queue has: the metric, its help, and how it is read.
GAUGES = {
    "pgqueue_due_jobs": ("Jobs that could run now and wait; counted up to 10000.", lambda queue: queue.due),
    "pgqueue_blocked_jobs": ("Due jobs that wait for their order or limit; counted up to 10000.", lambda q: q.blocked),
    "pgqueue_oldest_due_job_age_seconds": (
        "How long the first of the jobs that wait could have run; 0 if none waits.",
        lambda queue: queue.oldest_seconds or 0,
    ),
    "pgqueue_running_jobs": ("Jobs that run; counted up to 10000.", lambda queue: queue.running),
    "pgqueue_slots": ("How many jobs of the queue the live workers can run at a time.", lambda queue: queue.slots),
    "pgqueue_paused": ("1 if people have paused the queue, else 0.", lambda queue: int(queue.is_paused)),
    "pgqueue_outage": ("1 while the queue waits for something that is away.", lambda queue: int(queue.has_outage)),
    "pgqueue_dead_letters": ("Dead letters that nobody has dealt with; the newest 10000.", lambda q: q.dead_letters),
}


class StatsCollector:
    """
    Reads the stats when it is asked for metrics.

    Raises ``OperationalError`` if somebody has locked the tables for longer than half a second.
    """

    def collect(self) -> Iterator[Metric]:
        alias = jobs_database(Job)
        with reading(alias) as connection:
            # Without any queue the gauges would be absent, which alerts take for a page that does not answer.
            queues = Job.objects.stats().queues or [empty_queue(connection, "default")]
            counted = statistics.read(connection).counts
            # increase() misses the first value of a series, so those of scheduled tasks begin at zero.
            schedules = Schedule.objects.using(alias).filter(retired_at=None).order_by("queue_name", "task_path")
            for labels in schedules.values_list("queue_name", "task_path").distinct()[:MAX_TASKS]:
                if len(counted) < MAX_TASKS:
                    counted.setdefault(labels, Counts())
        yield from _gauges(sorted(queues, key=_urgency)[:MAX_QUEUES])
        yield from _counted(counted)


def _urgency(queue: QueueStats) -> tuple[bool, bool, float]:
    """Sort the queues first that alerts are about."""
    return not queue.has_outage, not queue.failed, -(queue.oldest_seconds or 0)


def _gauges(queues: Iterable[QueueStats]) -> Iterator[Metric]:
    for name, (help_text, read) in GAUGES.items():
        gauge = GaugeMetricFamily(name, help_text, labels=["queue"])
        for queue in queues:
            gauge.add_metric([queue.queue_name], read(queue))
        yield gauge
    last = GaugeMetricFamily(
        "pgqueue_last_dead_letter_timestamp_seconds",
        "When the last of these dead letters was made.",
        labels=["queue"],
    )
    for queue in queues:
        if queue.last_dead_letter_at is not None:
            last.add_metric([queue.queue_name], queue.last_dead_letter_at.timestamp())
    yield last


def _counted(counted: dict[tuple[str, str], Counts]) -> Iterator[Metric]:
    attempts = CounterMetricFamily(
        "pgqueue_attempts",
        "Attempts that have ended: done, retried later, or failed for good.",
        labels=["queue", "task", "outcome"],
    )
    ran = HistogramMetricFamily("pgqueue_attempt_duration_seconds", "How long tasks ran.", labels=["queue", "task"])
    waited = HistogramMetricFamily(
        "pgqueue_wait_duration_seconds", "How long jobs could have run before an attempt began.", labels=["queue"]
    )
    by_queue: dict[str, Histogram] = defaultdict(Histogram)
    # Sums are rounded as they are stored. Otherwise their last digit could fall, which Prometheus takes for a reset.
    for (queue_name, task_path), counts in sorted(counted.items()):
        for outcome in ("done", "retried", "failed"):
            attempts.add_metric([queue_name, task_path, outcome], getattr(counts, outcome))
        ran.add_metric([queue_name, task_path], _buckets(counts.ran), round(counts.ran.seconds, 3))
        by_queue[queue_name].add(counts.waited)
    for queue_name, histogram in by_queue.items():
        waited.add_metric([queue_name], _buckets(histogram), round(histogram.seconds, 3))
    yield from (attempts, ran, waited)


def _buckets(histogram: Histogram) -> list[tuple[str, float]]:
    """Return the cumulative buckets, always with the same bounds."""
    return [
        (
            "+Inf" if bound == float("inf") else str(bound),
            sum(count for up_to, count in histogram.counts.items() if up_to <= bound),
        )
        for bound in BUCKET_BOUNDS
    ]
