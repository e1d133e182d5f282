"""
The names under which a child claims jobs.

When the connection is lost during a COMMIT, nobody knows whether the claim was committed. So the child claims under a
new name from then on. Once the database answers again, all jobs that are claimed under the old name go back.
"""

import time

from django_pgqueue.core.queues import worker_name_from_owner


class OwnerNames:
    """For the control loop. *base* is the beginning of every name, *lease* is the length of a lease in seconds."""

    def __init__(self, base: str, lease: float) -> None:
        self._base = base
        self._lease = lease
        self._number = 1
        self._is_claiming = False
        self._old: dict[str, float] = {}  # each with the monotonic moment until which it may still have jobs

    @property
    def worker(self) -> str:
        """The name of the worker. Names of its children begin with it, see `ChildProcess`."""
        return worker_name_from_owner(self._base)

    @property
    def current(self) -> str:
        return f"{self._base}/{self._number}"

    def claiming(self) -> None:
        """Note that a claim is about to be sent under the current name."""
        self._is_claiming = True

    def confirmed(self) -> None:
        """Note that the claim that was sent is committed or rolled back, for certain."""
        self._is_claiming = False

    def connection_lost(self) -> None:
        """Change the name if a claim was sent. The connection is lost, so the claim may be committed, or may be yet."""
        if self._is_claiming:
            self._old[self.current] = 0.0
            self._number += 1
            self._is_claiming = False
        # The server may still be running the last statement of the old connection. That ends within a lease.
        self._old = dict.fromkeys(self._old, time.monotonic() + self._lease)

    def old(self) -> list[str]:
        """Return the old names whose jobs have to go back, if there are any."""
        now = time.monotonic()
        self._old = {name: until for name, until in self._old.items() if until > now}
        return list(self._old)

    @property
    def has_old(self) -> bool:
        return bool(self._old)
