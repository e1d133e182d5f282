"""Choose which of a worker's children to wake for new jobs."""

from collections.abc import Callable

from django_pgqueue.worker.ipc.process import ChildProcess


class Children:
    """The children that *live* returns, each with *concurrency* slots. The main and listener threads both use this."""

    def __init__(self, live: Callable[[], list[ChildProcess]], concurrency: int) -> None:
        self.live = live
        self._concurrency = concurrency

    def wake_one(self, exclude: ChildProcess | None = None, *, claim_at_once: bool = True) -> None:
        """
        Wake the idle child with the most free slots. Unless *claim_at_once* is true, it scans before it claims.

        If it finds more jobs than it can take, it reports that, and the next child is woken. If no child is idle,
        all are woken, so that each checks for jobs as soon as it can.
        """
        children = [child for child in self.live() if child is not exclude and child.takes_jobs]
        if len(children) > 1:
            # Free slots aren't enough: a child that is still starting has the most.
            idle_since = {child: since for child in children if (since := child.vitals().idle_since)}
            free = {child: self._concurrency - child.held_count() for child in idle_since}
            # Break ties by the oldest scan, because each child's scans are throttled.
            idlest = max(free, key=lambda child: (free[child], -idle_since[child]), default=None)
            if idlest is not None and free[idlest] > 0:
                children = [idlest]
        for child in children:
            if claim_at_once:
                child.wake()
            else:
                child.request_scan()

    def wake_one_idle(self) -> None:
        """Wake the idle child that scanned most recently."""
        idle_since = {child: child.vitals().idle_since for child in self.live() if child.takes_jobs}
        latest = max(idle_since, key=idle_since.__getitem__, default=None)
        if latest is not None and idle_since[latest]:
            latest.wake()
