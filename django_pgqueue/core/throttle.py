"""Limit how often a warning is repeated while its cause lasts."""

from collections.abc import Hashable
from math import inf

from . import clock

WARNING_INTERVAL_SECONDS = 60.0


class Throttle:
    """Allows one warning in *seconds* for each key. It takes no lock, so two threads may both be allowed."""

    def __init__(self, seconds: float = WARNING_INTERVAL_SECONDS) -> None:
        self._seconds = seconds
        self._due_at: dict[Hashable, float] = {}

    def allow(self, key: Hashable = None) -> bool:
        """Return whether a warning about *key* is due. If it is, the next interval starts now."""
        now = clock.now()
        if now < self._due_at.get(key, -inf):
            return False
        self._due_at[key] = now + self._seconds
        return True
