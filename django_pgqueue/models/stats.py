"""
What is in the queues now, and what became of the jobs of the last hours: `Job.objects.stats()`.

Done jobs are deleted after a while, and there may be millions. So what has ended is read from the figures that workers
append (`figures`), and what is there now from indexes, up to COUNT_LIMIT rows.

Dead letters are counted in both. A worker that is killed takes the figures of its last minute with it, and the index
lacks dead letters that somebody has requeued or discarded. For each task in a queue the source counts that has more.
"""

import json
from collections import defaultdict
from collections.abc import Iterable
from datetime import datetime
from functools import lru_cache
from typing import Any, NamedTuple

from django_pgqueue.core.counters import Counts, Histogram, Row, TaskCounters
from django_pgqueue.core.formatting import DAY, HOUR, MINUTE, capped
from django_pgqueue.core.formatting import AtLeast as AtLeast
from django_pgqueue.core.formatting import format_count as format_count
from django_pgqueue.db import statistics as statements
from django_pgqueue.db.base import Connection
from django_pgqueue.db.statistics import COUNT_LIMIT, QueueNow
from django_pgqueue.functions import to_datetime

QUARTER = 15 * MINUTE
MAX_HOURS = 28 * 24  # how long figures are kept


class QueueStats(NamedTuple):
    """
    A queue. *due*, *blocked*, *running* and *dead_letters* say what is there now. They are `AtLeast` where counting has
    stopped.

    *due* jobs could start now, the first of them for *oldest_seconds*. *blocked* ones are due, but wait for their order
    or limit. *slots* are those of all live workers that serve the queue. The others say what has ended in the period.
    """

    queue_name: str
    due: int
    oldest_seconds: float | None
    running: int
    dead_letters: int
    last_dead_letter_at: datetime | None
    slots: int
    is_paused: bool
    has_outage: bool
    done: int
    retried: int
    failed: int
    waited: Histogram
    ran: Histogram
    blocked: int = 0


class TaskStats(NamedTuple):
    """What has ended in the period, of one task in one queue."""

    queue_name: str
    task_path: str
    done: int
    retried: int
    failed: int
    waited: Histogram
    ran: Histogram


class TimeStats(NamedTuple):
    """What has ended in the step that begins *at* that moment."""

    at: datetime
    done: int
    retried: int
    failed: int
    waited: Histogram
    ran: Histogram


class Stats(NamedTuple):
    """
    *at* is the database's clock. *queues* are sorted by name; *tasks* have the most failures, then the most work,
    first; *times* are without gaps, the oldest first.
    """

    at: datetime
    queues: list[QueueStats]
    tasks: list[TaskStats]
    times: list[TimeStats]


def step_of(hours: int) -> int:
    """Return the seconds of a step in a period of so many *hours*."""
    return MINUTE if hours <= 2 else QUARTER if hours <= 48 else HOUR


def read(connection: Connection, hours: int, queue_names: Iterable[str] = ()) -> Stats:
    """Return the stats of the last *hours*. The queues in *queue_names* are among them even if nothing is there."""
    step = step_of(hours)
    now = statements.clock(connection)
    last = int(now // step)  # steps are numbered from 1970 on
    first = last + 1 - hours * HOUR // step
    ended = _Ended(statements.appended_since(connection, first * step), step)
    ended.compare(statements.failed_since(connection, first * step, step))
    return Stats(
        to_datetime(now),
        _queues(connection, ended.by_queue(), queue_names),
        sorted(
            (TaskStats(*key, *_values(counts)) for key, counts in ended.by_task.items()),
            key=lambda task: (-task.failed, -task.ran.seconds, task.queue_name, task.task_path),
        ),
        [TimeStats(to_datetime(number * step), *_values(ended.by_step[number])) for number in range(first, last + 1)],
    )


def counted_today(connection: Connection) -> TaskCounters:
    """See `JobManager.counted_today`."""
    now = statements.clock(connection)
    figures = TaskCounters()
    for key, counts in _Ended(statements.appended_since(connection, now - now % DAY), DAY).by_task.items():
        figures.of(*key).add(counts)
    return figures


def _parse(text: str) -> tuple[list[Row], Counts]:
    """Return the rows in *text* and their sum. Nobody may change them."""
    rows = json.loads(text)
    return rows, Counts.of(rows)


# The overview asks for the last hour every few seconds, and all but the newest figures are those of the time before.
_parse_minute = lru_cache(maxsize=128)(_parse)


class _Ended:
    """What has ended in the period: *by_task*, which is by queue and task, and *by_step*."""

    def __init__(self, appended: Iterable[tuple[float, str]], step: int) -> None:
        self._rows: dict[tuple[str, str], list[tuple[int, Row]]] = defaultdict(list)  # each with the number of its step
        self.by_step: dict[int, Counts] = defaultdict(Counts)
        parse = _parse_minute if step == MINUTE else _parse
        for at, text in appended:
            number = int(at // step)
            rows, total = parse(text)
            self.by_step[number].add(total)
            for row in rows:
                self._rows[row["queue_name"], row["task_path"]].append((number, row))
        self.by_task = defaultdict(
            Counts, {key: Counts.of([row for _, row in rows]) for key, rows in self._rows.items()}
        )

    def compare(self, dead_letters: Iterable[tuple[str, str, int, int]]) -> None:
        """Take the numbers of *dead_letters*, as `failed_since` returns them, where they are more than was counted."""
        found: dict[tuple[str, str], dict[int, int]] = defaultdict(dict)
        for queue_name, task_path, number, count in dead_letters:
            found[queue_name, task_path][number] = count
        for key, by_step in found.items():
            if (failed := sum(by_step.values())) > self.by_task[key].failed:
                self.by_task[key].failed = failed
                for number, row in self._rows[key]:
                    self.by_step[number].failed -= row["failed"]
                for number, count in by_step.items():
                    self.by_step[number].failed += count

    def by_queue(self) -> dict[str, Counts]:
        sums: dict[str, Counts] = defaultdict(Counts)
        for (queue_name, _), counts in self.by_task.items():
            sums[queue_name].add(counts)
        return sums


def empty_queue(connection: Connection, name: str) -> QueueStats:
    """Return the statistics of a queue in which nothing has ended lately."""
    return next(queue for queue in _queues(connection, {}, [name]) if queue.queue_name == name)


def _queues(connection: Connection, ended: dict[str, Counts], queue_names: Iterable[str]) -> list[QueueStats]:
    now = {queue.queue_name: queue for queue in statements.queues_now(connection)}
    served = statements.served(connection, [*queue_names, *now, *ended])
    return [
        QueueStats._make(
            (
                name,
                *_present(now.get(name)),
                *service,
                *_values(ended.get(name) or Counts()),
                capped(now[name].blocked, COUNT_LIMIT) if name in now else 0,
            )
        )
        for name, service in served.items()
    ]


def _present(queue: QueueNow | None) -> tuple[Any, ...]:
    if queue is None:
        return 0, None, 0, 0, None
    due, running, dead_letters = (
        capped(count, COUNT_LIMIT) for count in (queue.due, queue.running, queue.dead_letters)
    )
    last_at = queue.last_dead_letter_at
    return due, queue.oldest_seconds, running, dead_letters, None if last_at is None else to_datetime(last_at)


def _values(counts: Counts) -> tuple[Any, ...]:
    return counts.done, counts.retried, counts.failed, counts.waited, counts.ran
