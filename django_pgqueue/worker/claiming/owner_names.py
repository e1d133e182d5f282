"""
The names under which a child claims jobs (the ``claimed_by`` column).

If the connection is lost during COMMIT, the child can't know whether its claim was committed. It therefore switches to
a new name and, once it has reconnected, releases the unconfirmed jobs that are claimed under the old one.
"""

from django_pgqueue.core import clock
from django_pgqueue.core.names import child_owner, worker_name_from_owner

RELEASE_INTERVAL_SECONDS = 1.0  # an unconfirmed claim may still commit after its name was checked


class OwnerNames:
    """The current and old names of one control loop. *base* is their common prefix; *lease* is in seconds."""

    def __init__(self, base: str, lease: float) -> None:
        self.release_at = float("inf")  # monotonic; when to release the jobs of old names
        self._base = base
        self._lease = lease
        self._number = 1
        self._is_claiming = False
        self._old: dict[str, float] = {}  # name -> monotonic time until which it may own jobs

    @property
    def worker(self) -> str:
        """The worker's name, which is the prefix of its children's names; see `core.names`."""
        return worker_name_from_owner(self._base)

    @property
    def current(self) -> str:
        return child_owner(self._base, self._number)

    def claiming(self) -> None:
        """Record that a claim is about to be sent under the current name."""
        self._is_claiming = True

    def confirmed(self) -> None:
        """Record that the claim is known to have been committed or rolled back."""
        self._is_claiming = False

    def connection_lost(self) -> None:
        """Switch to a new name if a claim is unconfirmed: it may have been committed, or may still be."""
        if self._is_claiming:
            self._old[self.current] = 0.0
            self._number += 1
            self._is_claiming = False
        # The server may still be running the last statement of the old connection. That ends within a lease.
        self._old = dict.fromkeys(self._old, clock.now() + self._lease)
        self.release_at = 0.0 if self._old else float("inf")

    def old(self) -> list[str]:
        """Return the old names whose jobs must be released. Call `released` once that is committed."""
        return [name for name, until in self._old.items() if until > clock.now()]

    def released(self) -> None:
        self._old = {name: self._old[name] for name in self.old()}
        self.release_at = clock.now() + RELEASE_INTERVAL_SECONDS if self._old else float("inf")

    @property
    def has_old(self) -> bool:
        return bool(self._old)
