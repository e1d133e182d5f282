"""
Threads that enqueue jobs as an application would, and record the result of each enqueue.

Each job carries a unique token as its argument. If a COMMIT gets no reply, the producer records the result as unknown,
and the verdict later checks whether the job exists.
"""

import enum
import random
import threading
import time
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import NamedTuple

import django.db
from django.conf import settings
from django.db import connection, transaction

from .kinds import KINDS

PAUSE_AFTER_ERROR_SECONDS = 0.2
MAX_BACKLOG = 300  # Producers pause above this many live jobs.

LIVE_SQL = "SELECT count(*) FROM django_pgqueue_job WHERE status IN ('pending', 'blocked', 'running')"


class Fate(enum.Enum):
    COMMITTED = "committed"
    ROLLED_BACK = "rolled back"
    UNKNOWN = "unknown"  # The COMMIT got no reply.


class Entry(NamedTuple):
    kind: str
    fate: Fate


class Ledger:
    """The result of each enqueue as its producer saw it, by token."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}

    def record(self, tokens: list[str], kind: str, fate: Fate) -> None:
        self.entries.update(dict.fromkeys(tokens, Entry(kind, fate)))


class RolledBack(Exception):
    """Raised to roll back a transaction."""


class SqlCaller(NamedTuple):
    """Has a task's methods, but enqueues with ``pgqueue_enqueue()``."""

    task_path: str

    def enqueue(self, token: str) -> SimpleNamespace:
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT pgqueue_enqueue(%s, jsonb_build_array(%s::text), max_attempts => %s)",
                [self.task_path, token, settings.TASKS["default"]["OPTIONS"]["MAX_ATTEMPTS"]],
            )
            return SimpleNamespace(id=str(cursor.fetchone()[0]))

    def enqueue_many(self, calls: list[list[str]]) -> None:
        for call in calls:
            self.enqueue(*call)


class Producer(threading.Thread):
    def __init__(self, number: int, seed: int, ledger: Ledger) -> None:
        super().__init__(name=f"chaos-producer-{number}", daemon=True)
        self._number = number
        self._random = random.Random(f"{seed} producer {number}")
        self._ledger = ledger
        self._count = 0
        self._recent: deque[tuple[str, str]] = deque(maxlen=10)  # The ID and kind of committed jobs.
        self._stopping = threading.Event()
        self.is_paused = False  # Set while the backlog is too large.

    def stop(self) -> None:
        self._stopping.set()

    def run(self) -> None:
        methods = (self.enqueue_one, self._in_transaction, self._many, self._rolled_back, self._savepoint)
        while not self._stopping.wait(self._random.uniform(0, 0.05)):
            if self.is_paused:
                time.sleep(0.05)
                continue
            kind = self._random.choices([*KINDS], [kind.share for kind in KINDS.values()])[0]
            try:
                self._random.choices(methods, (50, 15, 10, 15, 10))[0](kind)
            except RolledBack:
                pass
            except django.db.Error:
                connection.close()
                self._stopping.wait(PAUSE_AFTER_ERROR_SECONDS)
        connection.close()

    def enqueue_one(self, kind: str) -> str:
        """Enqueue one job in autocommit mode and return its token."""
        tokens = self._tokens(1)
        self._ledger.record(tokens, kind, Fate.UNKNOWN)
        result = self._task(kind).enqueue(*tokens)
        if not KINDS[kind].is_requeued:
            self._recent.append((result.id, kind))
        self._ledger.record(tokens, kind, Fate.COMMITTED)
        return tokens[0]

    def _in_transaction(self, kind: str) -> None:
        self._transaction(kind, self._tokens(self._random.randint(1, 3)), self._enqueue)

    def _many(self, kind: str) -> None:
        self._transaction(kind, self._tokens(self._random.randint(5, 15)), self._enqueue_many)

    def _rolled_back(self, kind: str) -> None:
        tokens = self._tokens(self._random.randint(1, 5))
        self._ledger.record(tokens, kind, Fate.ROLLED_BACK)
        with transaction.atomic():
            self._enqueue(kind, tokens)
            raise RolledBack

    def _savepoint(self, kind: str) -> None:
        """Commit the jobs enqueued before and after a savepoint that is rolled back."""
        before, inside, after = (self._tokens(self._random.randint(1, 2)) for _ in range(3))
        self._ledger.record(inside, kind, Fate.ROLLED_BACK)

        def enqueue(kind: str, tokens: list[str]) -> None:
            self._enqueue(kind, before)
            try:
                with transaction.atomic():
                    self._enqueue(kind, inside)
                    raise RolledBack
            except RolledBack:
                self._enqueue(kind, after)

        self._transaction(kind, before + after, enqueue)

    def _transaction(self, kind: str, tokens: list[str], enqueue: Callable[[str, list[str]], None]) -> None:
        self._ledger.record(tokens, kind, Fate.ROLLED_BACK)
        with transaction.atomic():
            enqueue(kind, tokens)
            self._ledger.record(tokens, kind, Fate.UNKNOWN)  # From here on, the COMMIT may have been sent.
        self._ledger.record(tokens, kind, Fate.COMMITTED)

    def _enqueue(self, kind: str, tokens: list[str]) -> None:
        for token in tokens:
            self._task(kind).enqueue(token)

    def _enqueue_many(self, kind: str, tokens: list[str]) -> None:
        self._task(kind).enqueue_many([[token] for token in tokens])

    def _tokens(self, count: int) -> list[str]:
        self._count += count
        return [f"{self._number}-{number}" for number in range(self._count - count + 1, self._count + 1)]

    def _task(self, kind: str):
        from . import tasks  # Requires django.setup().

        task = getattr(tasks, kind)
        if KINDS[kind].is_from_sql:
            return SqlCaller(task.module_path)
        if kind != "dependent" or not self._recent:
            return task
        chosen = dict(self._random.choices(self._recent, k=3))
        will_succeed = all(KINDS[each].final_status == "done" for each in chosen.values())
        policy = self._random.choice(["wait", "cancel", "run"]) if will_succeed else "run"
        return task.using(depends_on=list(chosen), on_dependency_failure=policy)
