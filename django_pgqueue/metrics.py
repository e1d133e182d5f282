"""
The stats as metrics for Prometheus, in the words of ``prometheus-client``.

Counters and histograms begin anew at midnight, UTC. To Prometheus that looks like the restart of a process, with which
its functions reckon. The alternative would be a sum over all time, which somebody would have to keep.

Labels have a bound, because a project may have a queue for each of its customers.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from .figures import BOUNDS, MAX_TASKS, OTHERS, Figures, Histogram
from .managers import jobs_database
from .models import Job
from .problems import reading
from .stats import QueueStats

MAX_QUEUES = 200

# What a queue has: the metric, its help, and how it is read.
GAUGES = {
    "pgqueue_due_jobs": ("Jobs that could run now and wait; counted up to 10000.", lambda queue: queue.due),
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
        with reading(jobs_database(Job)):
            queues, counted = Job.objects.stats().queues, Job.objects.counted_today()
        yield from _gauges(sorted(queues, key=_urgency)[:MAX_QUEUES])
        yield from _counted(_bounded(counted))


def _urgency(queue: QueueStats) -> tuple[bool, bool, float]:
    """Sort the queues first that alerts are about."""
    return not queue.has_outage, not queue.failed, -(queue.oldest_seconds or 0)


def _bounded(figures: Figures) -> Figures:
    """Let the first tasks of the day keep their labels. The busiest would change, and then counters would fall."""
    bounded = Figures()
    for place, (labels, counts) in enumerate(figures):
        bounded.of(*labels if place < MAX_TASKS else (OTHERS, OTHERS)).add(counts)
    return bounded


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


def _counted(figures: Figures) -> Iterator[Metric]:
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
    for (queue_name, task_path), counts in figures:
        for outcome in ("done", "retried", "failed"):
            attempts.add_metric([queue_name, task_path, outcome], getattr(counts, outcome))
        ran.add_metric([queue_name, task_path], _buckets(counts.ran), counts.ran.seconds)
        by_queue[queue_name].add(counts.waited)
    for queue_name, histogram in by_queue.items():
        waited.add_metric([queue_name], _buckets(histogram), histogram.seconds)
    yield from (attempts, ran, waited)


def _buckets(histogram: Histogram) -> list[tuple[str, float]]:
    """Return the cumulative buckets, always with the same bounds."""
    return [
        (
            "+Inf" if bound == float("inf") else str(bound),
            sum(count for up_to, count in histogram.counts.items() if up_to <= bound),
        )
        for bound in BOUNDS
    ]
