"""What ``manage.py pgqueue stats`` prints: `Job.objects.stats()` as tables, or as JSON."""

import math
from collections.abc import Sequence
from typing import Any

from django.core.management.base import CommandParser

from django_pgqueue.core.counters import BUCKET_BOUNDS, Histogram
from django_pgqueue.core.formatting import format_count, format_duration
from django_pgqueue.core.text import escape_line
from django_pgqueue.models.stats import MAX_HOURS, QueueStats, Stats, TaskStats

SHARE = 0.95  # of the attempts in a table
WATCH_SECONDS = 2.0
CLEAR = "\x1b[H\x1b[J"  # the cursor to the first line, and nothing below it

_ENDED = ("done", "retried", "failed", "waited", "ran")


def add_arguments(verbs: Any) -> list[CommandParser]:
    """Add the verb to the subparsers *verbs*; return its parser."""
    parser = verbs.add_parser("stats", help="show queue sizes and recent job statistics")
    parser.add_argument("--hours", type=int, default=1, metavar="N", help=f"1 to {MAX_HOURS} hours (default: 1)")
    parser.add_argument("--watch", action="store_true", help="refresh every two seconds until interrupted")
    return [parser]


def as_json(stats: Stats) -> dict[str, Any]:
    return {
        "at": stats.at,
        **{name: [_as_object(row) for row in getattr(stats, name)] for name in ("queues", "tasks", "times")},
    }


def as_text(stats: Stats, hours: int) -> str:
    """Return a table of queues, and one of tasks."""
    period = "the last hour" if hours == 1 else f"the last {hours} hours"
    lines = [
        f"{stats.at:%Y-%m-%d %H:%M:%S %Z}; done, retried and failed in {period}.",
        f"The waited and ran columns are upper bounds for {SHARE:.0%} of attempts.",
        "",
        *_table(
            ("queue", "due", "oldest", "blocked", "running", "slots", "dead", *_ENDED), map(_queue_cells, stats.queues)
        ),
    ]
    if stats.tasks:
        lines += ["", *_table(("task", "queue", *_ENDED), map(_task_cells, stats.tasks))]
    return "\n".join(lines)


def _queue_cells(queue: QueueStats) -> list[str]:
    oldest = "" if queue.oldest_seconds is None else format_duration(queue.oldest_seconds)
    return [
        queue.queue_name + (" (paused)" if queue.is_paused else " (outage)" if queue.has_outage else ""),
        format_count(queue.due),
        oldest,
        format_count(queue.blocked),
        format_count(queue.running),
        str(queue.slots),
        format_count(queue.dead_letters),
        *_ended_cells(queue),
    ]


def _task_cells(task: TaskStats) -> list[str]:
    return [task.task_path, task.queue_name, *_ended_cells(task)]


def _ended_cells(row: QueueStats | TaskStats) -> list[str]:
    return [
        *(format_count(count) for count in (row.done, row.retried, row.failed)),
        *map(_quantile_cell, (row.waited, row.ran)),
    ]


def _quantile_cell(histogram: Histogram) -> str:
    seconds = histogram.quantile(SHARE)
    if seconds is None:
        return ""
    return f"> {format_duration(BUCKET_BOUNDS[-2])}" if math.isinf(seconds) else format_duration(seconds)


def _table(titles: Sequence[str], rows: Any) -> list[str]:
    """Return the lines of a table. Texts are on the left of their columns, and numbers on the right."""
    cells = [list(titles), *([*map(escape_line, row)] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    texts = {place for place, title in enumerate(titles) if title in ("queue", "task")}
    return [
        "  ".join(
            cell.ljust(width) if place in texts else cell.rjust(width)
            for place, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in cells
    ]


def _as_object(row: Any) -> dict[str, Any]:
    return {name: _durations(value) if isinstance(value, Histogram) else value for name, value in row._asdict().items()}


def _durations(histogram: Histogram) -> dict[str, Any]:
    """Return the durations in seconds, ``None`` if there are none or JSON has no number for them."""
    quantiles = {"median": histogram.quantile(0.5), "p95": histogram.quantile(0.95)}
    return {
        "count": histogram.count,
        "mean": histogram.mean,
        **{name: None if value is None or math.isinf(value) else value for name, value in quantiles.items()},
    }
