"""The ``stats`` subcommand of ``manage.py pgqueue``: `Job.objects.stats()` as tables or JSON."""

import math
from collections.abc import Sequence
from typing import Any

from django.core.management.base import CommandParser

from django_pgqueue.core.counters import BUCKET_BOUNDS, Histogram
from django_pgqueue.core.formatting import format_count, format_duration
from django_pgqueue.core.text import escape_line
from django_pgqueue.models.stats import MAX_HOURS, QueueStats, Stats, TaskStats

QUANTILE = 0.95  # shown in the waited and ran columns
WATCH_SECONDS = 2.0
CLEAR = "\x1b[H\x1b[J"  # move the cursor home and clear the screen

_ATTEMPT_COLUMNS = ("done", "retried", "failed", "waited", "ran")


def add_arguments(subparsers: Any) -> list[CommandParser]:
    """Add the subcommand and return its parser."""
    parser = subparsers.add_parser("stats", help="show queue sizes and recent job statistics")
    parser.add_argument("--hours", type=int, default=1, metavar="N", help=f"1 to {MAX_HOURS} hours (default: 1)")
    parser.add_argument("--watch", action="store_true", help="refresh every two seconds until interrupted")
    return [parser]


def as_json(stats: Stats) -> dict[str, Any]:
    return {
        "at": stats.at,
        **{name: [_as_object(row) for row in getattr(stats, name)] for name in ("queues", "tasks", "times")},
    }


def as_text(stats: Stats, hours: int) -> str:
    """Return a table of queues followed by a table of tasks."""
    period = "the last hour" if hours == 1 else f"the last {hours} hours"
    lines = [
        f"{stats.at:%Y-%m-%d %H:%M:%S %Z}; done, retried and failed in {period}.",
        f"The waited and ran columns are upper bounds for {QUANTILE:.0%} of attempts.",
        "",
        *_table(
            ("queue", "due", "oldest", "blocked", "running", "slots", "dead", *_ATTEMPT_COLUMNS),
            map(_queue_cells, stats.queues),
        ),
    ]
    if stats.tasks:
        lines += ["", *_table(("task", "queue", *_ATTEMPT_COLUMNS), map(_task_cells, stats.tasks))]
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
        *_attempt_cells(queue),
    ]


def _task_cells(task: TaskStats) -> list[str]:
    return [task.task_path, task.queue_name, *_attempt_cells(task)]


def _attempt_cells(row: QueueStats | TaskStats) -> list[str]:
    return [
        *(format_count(count) for count in (row.done, row.retried, row.failed)),
        *map(_quantile_cell, (row.waited, row.ran)),
    ]


def _quantile_cell(histogram: Histogram) -> str:
    seconds = histogram.quantile(QUANTILE)
    if seconds is None:
        return ""
    return f"> {format_duration(BUCKET_BOUNDS[-2])}" if math.isinf(seconds) else format_duration(seconds)


def _table(titles: Sequence[str], rows: Any) -> list[str]:
    """Return the lines of a table with left-aligned names and right-aligned numbers."""
    cells = [list(titles), *([*map(escape_line, row)] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    left_aligned = {index for index, title in enumerate(titles) if title in ("queue", "task")}
    return [
        "  ".join(
            cell.ljust(width) if index in left_aligned else cell.rjust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in cells
    ]


def _as_object(row: Any) -> dict[str, Any]:
    return {
        name: _durations(value) if isinstance(value, Histogram) else _finite(value)
        for name, value in row._asdict().items()
    }


def _durations(histogram: Histogram) -> dict[str, Any]:
    """Summarize *histogram* in seconds."""
    return {
        "count": histogram.count,
        "mean": histogram.mean,
        "median": _finite(histogram.quantile(0.5)),
        "p95": _finite(histogram.quantile(0.95)),
    }


def _finite(value: Any) -> Any:
    """Replace infinity, which JSON can't represent, with ``None``."""
    return None if isinstance(value, float) and math.isinf(value) else value
