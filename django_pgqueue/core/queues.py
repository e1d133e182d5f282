"""The queues that a worker serves, and the worker that a claim belongs to."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Queues:
    """
    The queues that a worker serves: those *named*, or all if none is named, but never those *excluded*.

    "All" means every queue that has jobs, also one that was removed from the settings. The queues of other backends on
    the same database are *excluded*.
    """

    named: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()

    @property
    def names_to_scan(self) -> list[str] | None:
        """The names of the queues in which to look for jobs, ``None`` for all."""
        return [name for name in self.named if name not in self.excluded] if self.named else None

    def serves(self, queue_name: str) -> bool:
        return queue_name not in self.excluded and (not self.named or queue_name in self.named)

    @classmethod
    def of(cls, values: dict[str, list[str]]) -> "Queues":
        """Make it of what ``asdict`` returned, also after a way through JSON."""
        return cls(tuple(values["named"]), tuple(values["excluded"]))

    def __str__(self) -> str:
        names = ", ".join(self.named) or "*"
        return f"{names} except {', '.join(self.excluded)}" if self.excluded else names


def worker_name_from_owner(owner: str) -> str:
    """Return the name of the worker whose child claims under the name *owner*."""
    return owner.rsplit(":", 2)[0]
