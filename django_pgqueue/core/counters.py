"""
What workers count: how many attempts of each task have ended, how, and how long they had waited and run.

Figures can be added up. A child counts and sends what it has to its supervisor; a supervisor adds up those of its
children, and appends them to a table once a minute; whoever reads adds up the rows.
"""

import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

# In seconds. Rows name the bounds that they were counted with, so a release may change these.
BUCKET_BOUNDS = (0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 60.0, 300.0, 900.0, 3600.0, 14400.0, float("inf"))

LONGEST_SECONDS = 1e9  # a job may have been available since '-infinity', for which JSON has no number

MAX_TASKS = 200  # in a row, each in one queue; a project may have a queue for each of its customers
OTHERS = "(others)"  # the queue and the task of what does not fit
IDLE_SECONDS = 8 * 86_400  # after this a task may lose its place in the totals; a weekly one keeps it

Row = dict[str, Any]  # the counts of one task in one queue, as JSON has them


@dataclass(slots=True)
class Histogram:
    """
    Durations. *counts* has, by its upper bound in seconds, how many fall between that bound and the next lower one.

    *seconds* is the sum of all.
    """

    counts: dict[float, int] = field(default_factory=dict)
    seconds: float = 0.0

    @property
    def count(self) -> int:
        return sum(self.counts.values())

    @property
    def mean(self) -> float | None:
        """The mean in seconds, ``None`` if there is nothing."""
        return self.seconds / count if (count := self.count) else None

    def quantile(self, share: float) -> float | None:
        """
        Return a bound in seconds which *share* of the durations do not exceed, ``None`` if there are none.

        It is ``inf`` if they are longer than the last bound.
        """
        wanted = self.count * share
        for bound in sorted(self.counts):
            wanted -= self.counts[bound]
            if wanted <= 0:
                return bound
        return None

    def observe(self, *durations: float) -> None:
        """Count *durations*, in seconds. Many at once take less time for each."""
        ordered = sorted(durations)
        start = 0
        while start < len(ordered):
            bound = BUCKET_BOUNDS[bisect_left(BUCKET_BOUNDS, ordered[start])]
            end = bisect_right(ordered, bound, start + 1)
            self.counts[bound] = self.counts.get(bound, 0) + end - start
            start = end
        usual = bisect_left(ordered, LONGEST_SECONDS)
        self.seconds += sum(ordered[:usual]) + (len(ordered) - usual) * LONGEST_SECONDS

    def add(self, other: "Histogram") -> None:
        for bound, count in other.counts.items():
            self.counts[bound] = self.counts.get(bound, 0) + count
        self.seconds += other.seconds

    def written(self) -> dict[str, int]:
        """Return *counts* as JSON can have them."""
        return {f"{bound:g}": count for bound, count in self.counts.items()}

    @classmethod
    def of(cls, written: Iterable[dict[str, int]], seconds: float) -> "Histogram":
        """Return the sum of what was *written*."""
        counts: dict[str, int] = {}
        for each in written:
            for bound, count in each.items():
                counts[bound] = counts.get(bound, 0) + count
        return cls({float(bound): count for bound, count in counts.items()}, seconds)


@dataclass(slots=True)
class Counts:
    """
    Attempts that have ended: *done* with success, *retried* later, or *failed* for good, which makes a dead letter.

    *waited* is how long they had been available when they were claimed, *ran* how long their tasks took. Both lack
    attempts that ended with their process.
    """

    done: int = 0
    retried: int = 0
    failed: int = 0
    waited: Histogram = field(default_factory=Histogram)
    ran: Histogram = field(default_factory=Histogram)

    @classmethod
    def of(cls, rows: Sequence[Row]) -> "Counts":
        """Return the sum of *rows*."""
        return cls(
            done=sum([row["done"] for row in rows]),
            retried=sum([row["retried"] for row in rows]),
            failed=sum([row["failed"] for row in rows]),
            waited=Histogram.of([row["waited"] for row in rows], sum([row["waited_seconds"] for row in rows])),
            ran=Histogram.of([row["ran"] for row in rows], sum([row["ran_seconds"] for row in rows])),
        )

    @property
    def attempts(self) -> int:
        return self.done + self.retried + self.failed

    def add(self, other: "Counts") -> None:
        self.done += other.done
        self.retried += other.retried
        self.failed += other.failed
        self.waited.add(other.waited)
        self.ran.add(other.ran)


class TaskCounters:
    """The `Counts` of each queue and task."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, str], Counts] = {}

    def __bool__(self) -> bool:
        return bool(self._counts)

    def __iter__(self) -> Iterator[tuple[tuple[str, str], Counts]]:
        return iter(self._counts.items())

    def of(self, queue_name: str, task_path: str) -> Counts:
        """Return the counts of a task in a queue, to read or to change."""
        counts = self._counts.get((queue_name, task_path))
        return self._counts.setdefault((queue_name, task_path), Counts()) if counts is None else counts

    def add(self, other: "TaskCounters") -> None:
        for key, counts in other:
            self.of(*key).add(counts)

    def to_json(self) -> str:
        """Return a JSON array with an object for each queue and task. Of more than MAX_TASKS, the rarest share one."""
        counted = [*self]
        if len(counted) > MAX_TASKS:
            counted.sort(key=lambda item: item[1].attempts, reverse=True)
            others = Counts()
            for _, counts in counted[MAX_TASKS:]:
                others.add(counts)
            counted[MAX_TASKS:] = [((OTHERS, OTHERS), others)]
        return json.dumps([_as_row(key, counts) for key, counts in counted], separators=(",", ":"))

    def add_json(self, text: str) -> None:
        """Add what `to_json` has written."""
        for row in json.loads(text):
            self.of(row["queue_name"], row["task_path"]).add(Counts.of([row]))


class Totals:
    """
    Counts that only rise, of up to MAX_TASKS tasks and of OTHERS. *text* is what `to_json` has written.

    Which task has its own entry depends only on the order and the times of the figures that were added.
    """

    def __init__(self, text: str = "[]") -> None:
        self.counts: dict[tuple[str, str], Counts] = {}
        self._seen_at: dict[tuple[str, str], float] = {}  # the longest idle first; without OTHERS
        for row in json.loads(text):
            self._add(row, row["seen_at"])

    def add_json(self, text: str, at: float) -> None:
        """Add `TaskCounters` that were written *at* this time."""
        # Known tasks first, so that none of them counts as idle.
        for row in sorted(json.loads(text), key=lambda row: (row["queue_name"], row["task_path"]) not in self.counts):
            self._add(row, at)

    def to_json(self) -> str:
        keys = [*self._seen_at, *self.counts.keys() - self._seen_at.keys()]
        return json.dumps([{**_as_row(key, self.counts[key]), "seen_at": self._seen_at.get(key, 0)} for key in keys])

    def _add(self, row: Row, at: float) -> None:
        key = row["queue_name"], row["task_path"]
        if key in self._seen_at or (key != (OTHERS, OTHERS) and self._make_room(key, at)):
            self._seen_at.pop(key, None)
            self._seen_at[key] = at
        else:
            key = OTHERS, OTHERS
        self.counts.setdefault(key, Counts()).add(Counts.of([row]))

    def _make_room(self, new: tuple[str, str], at: float) -> bool:
        if len(self._seen_at) < MAX_TASKS:
            return True
        idle = next(iter(self._seen_at))
        if self._seen_at[idle] > at - IDLE_SECONDS:
            return False
        del self._seen_at[idle]
        waited = self.counts.pop(idle).waited
        # Waiting times are reported as one sum for each queue, which must not fall.
        if heir := next((key for key in (*self._seen_at, new) if key[0] == idle[0]), None):
            self.counts.setdefault(heir, Counts()).waited.add(waited)
        return True


def _as_row(key: tuple[str, str], counts: Counts) -> Row:
    return {
        "queue_name": key[0],
        "task_path": key[1],
        "done": counts.done,
        "retried": counts.retried,
        "failed": counts.failed,
        "waited": counts.waited.written(),
        "waited_seconds": round(counts.waited.seconds, 3),
        "ran": counts.ran.written(),
        "ran_seconds": round(counts.ran.seconds, 3),
    }
