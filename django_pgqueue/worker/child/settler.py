"""
The endings that a child has still to write.

Most are written in the next round, all at once. If somebody has locked a job's row, perhaps a person and for hours, its
ending is set apart and tried again by itself. So it delays neither the other endings nor the claims of a round.
"""

import time
from collections.abc import Iterable

import psycopg

from django_pgqueue.core.outcomes import Outcome, Settlement, Succeeded
from django_pgqueue.db.connection import Session
from django_pgqueue.db.finalize import settle, settle_carefully

FEW = 100  # outcomes; for more of them the cost of a transaction does not matter
BUSY_PAUSE_SECONDS = 0.2  # before an ending is tried again whose row is locked


class Settler:
    """For the control loop, on its *session*. An outcome is ready, then being written, and perhaps busy afterwards."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._ready: list[Outcome] = []
        self._writing: list[Outcome] = []  # in a transaction that is not committed
        self._busy: list[Outcome] = []  # their rows are locked
        self._busy_at = 0.0  # when to try those again, monotonic
        self.since = 0.0  # when the first of the ready ones arrived, monotonic

    def __len__(self) -> int:
        return len(self._ready) + len(self._writing) + len(self._busy)

    @property
    def ready(self) -> int:
        """How many outcomes the next round will write."""
        return len(self._ready)

    @property
    def is_one_statement(self) -> bool:
        """Whether `write` surely sends one statement: for one outcome, or for a few successes without results."""
        ready = self._ready
        return len(ready) < 2 or (
            len(ready) <= FEW and all(isinstance(outcome, Succeeded) and outcome.result is None for outcome in ready)
        )

    @property
    def next_at(self) -> float:
        """When there is something to write, by the monotonic clock; ``inf`` for nothing."""
        if self._ready:
            return 0.0
        return self._busy_at if self._busy else float("inf")

    def add(self, outcomes: Iterable[Outcome]) -> None:
        was_empty = not self._ready
        self._ready += outcomes
        if was_empty and self._ready:
            self.since = time.monotonic()

    def write(self, connection: psycopg.Connection) -> Settlement:
        """Write what is ready in the open transaction. Call `done` once it is committed, and `failed` if it is not."""
        self._writing, self._ready = self._ready, []
        return settle(connection, self._writing) if self._writing else Settlement()

    def done(self, settlement: Settlement) -> None:
        """Forget what `write` has written, since it is committed, but for what *settlement* says is busy."""
        self._writing = []
        self._set_apart(settlement.busy)

    def failed(self) -> None:
        """Have written again what `write` has written, since it was rolled back or nobody knows."""
        self._ready = self._writing + self._ready
        self._writing = []

    def write_carefully(self) -> Settlement:
        """Write what is ready in transactions of its own, so that no outcome keeps the others from being written."""
        settlement = settle_carefully(self._session.connection, self._ready, self._session.round)
        self._ready = []
        self._set_apart(settlement.busy)
        return settlement

    @property
    def is_busy_due(self) -> bool:
        """Whether it is time to call `try_busy`."""
        return bool(self._busy) and time.monotonic() >= self._busy_at

    def try_busy(self) -> Settlement:
        """Write the endings that were set apart, if their rows are free by now."""
        settlement = settle_carefully(self._session.connection, self._busy, self._session.round)
        self._busy = []
        self._set_apart(settlement.busy)
        return settlement

    def _set_apart(self, busy: list[Outcome]) -> None:
        if busy:
            self._busy += busy
            self._busy_at = time.monotonic() + BUSY_PAUSE_SECONDS
