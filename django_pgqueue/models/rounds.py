"""
The order in which an action tries its batches.

A worker locks a job of a paused task for a moment, to postpone it. An action that has missed such a job tries it again
after all other batches, so that the waits don't add up.
"""

import time
from collections.abc import Iterable, Iterator
from math import inf

from .finding.actions import Batch

CLAIM_WAIT_SECONDS = 5.0  # from the end of the first round
CLAIM_POLL_SECONDS = 0.05


class Rounds:
    """Iterates over *batches*, and then over those that were passed to `repeat`, until there are none."""

    def __init__(self, batches: Iterable[Batch]) -> None:
        self._first_round = batches
        self._next_round: list[Batch] = []
        self._give_up_at = inf

    def __iter__(self) -> Iterator[Batch]:
        yield from self._first_round
        self._give_up_at = time.monotonic() + CLAIM_WAIT_SECONDS
        while batches := self._next_round:
            self._next_round = []
            time.sleep(CLAIM_POLL_SECONDS)
            yield from batches

    @property
    def has_time_left(self) -> bool:
        return time.monotonic() < self._give_up_at

    def repeat(self, batch: Batch) -> None:
        self._next_round.append(batch)
