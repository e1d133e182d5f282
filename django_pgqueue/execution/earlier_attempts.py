"""
The ``errors`` and ``worker_ids`` of a running job that has more attempts than its claim has read.

They are lists, as Django documents. Their length and their latest items cost nothing; anything else reads the rest.
"""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from django_pgqueue.core.outcomes import ClaimedJob
from django_pgqueue.db.claim import EarlierAttempt, earlier_attempts

from .connections.caller_state import must_query_in_another_thread
from .connections.committing import committing

_NEED_ALL_ITEMS = (
    "__add__ __contains__ __delitem__ __eq__ __ge__ __gt__ __imul__ __iter__ __le__ __lt__ __mul__ __ne__ __repr__ "
    "__reversed__ __rmul__ __setitem__ clear copy count extend index insert pop remove reverse sort"
)


class PartialList(list):
    """A list whose first *missing* items are the result of *load*, which is called when they are needed."""

    def __init__(self, items: Iterable[Any] = (), missing: int = 0, load: Callable[[], list[Any]] = list) -> None:
        super().__init__(items)
        self._missing = missing
        self._load = load

    def __len__(self) -> int:
        return self._missing + super().__len__()

    def __getitem__(self, index: Any) -> Any:
        first = index.start if isinstance(index, slice) and index.stop is index.step is None else index
        if not (isinstance(first, int) and -super().__len__() <= first < 0):
            self.complete()
        return super().__getitem__(index)

    def __radd__(self, other: list[Any]) -> list[Any]:
        return other + self[:]

    def __reduce_ex__(self, protocol: Any) -> Any:
        return list, (self[:],)

    def complete(self) -> None:
        older = self._load() if self._missing else ()
        missing, self._missing = self._missing, 0
        if missing:  # otherwise another thread was faster
            super().__setitem__(slice(0), older)


def _completing(name: str) -> Callable[..., Any]:
    def method(*args: Any, **kwargs: Any) -> Any:
        for each in args:
            if isinstance(each, PartialList):
                each.complete()
        return getattr(list, name)(*args, **kwargs)

    return method


for _name in _NEED_ALL_ITEMS.split():
    setattr(PartialList, _name, _completing(_name))


def read_all(database: str, job: ClaimedJob) -> list[EarlierAttempt]:
    """Return all counted attempts before the claim of *job*, whatever the state of the caller's connection."""

    def read(reconnect: bool) -> list[EarlierAttempt]:
        with committing(database, reconnect=reconnect) as connection:
            return earlier_attempts(connection, [job]).get(job.id, [])

    if not must_query_in_another_thread():
        return read(False)
    # Django refuses queries in this thread, and a list can't be awaited.
    with ThreadPoolExecutor(1, "pgqueue-attempts") as thread:
        return thread.submit(read, True).result()
