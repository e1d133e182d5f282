"""Notice that a coroutine is blocking the event loop, and with it all async tasks of the child."""

import asyncio
import inspect
import logging
from collections.abc import Callable
from types import FrameType

from django_pgqueue.core import clock
from django_pgqueue.core.throttle import Throttle

from .event_loop import EventLoop
from .frames import stack_of
from .job import InFlightJob

logger = logging.getLogger("django_pgqueue")

WARN_SECONDS = 1.5
LASTING_SECONDS = 10.0
MAX_CHECK_INTERVAL_SECONDS = 1.2  # A longer one means that the whole process was suspended.


class BlockDetector:
    """Watches *event_loop*. *running* returns the jobs in the child's *slots*."""

    def __init__(self, event_loop: EventLoop, running: Callable[[], list[InFlightJob]], slots: int) -> None:
        self._event_loop = event_loop
        self._running = running
        self._slots = slots
        self._has_answered = True
        self._checked_at = self._silent_for = self._blocked_for = 0.0
        self._task: asyncio.Task[object] | None = None
        self._warnings = Throttle()  # For each line of code.
        self.cause = ""  # What blocked the loop at the last check.
        self.is_caused_by_job = False

    def check(self) -> float:
        """Call this about once a second. Return for how many seconds a lasting block has delayed other jobs, or 0."""
        if not self._event_loop.is_running:
            return 0.0
        now = clock.now()
        elapsed, self._checked_at = min(now - self._checked_at, MAX_CHECK_INTERVAL_SECONDS), now
        if self._has_answered:
            self._has_answered, self._task = False, None
            self._silent_for = self._blocked_for = 0.0
            self._event_loop.call_soon(setattr, self, "_has_answered", True)
            return 0.0
        # A loop that is only busy is slow to answer too, but moves from task to task.
        before, self._task = self._task, asyncio.current_task(self._event_loop.loop())
        self._blocked_for = elapsed + (self._blocked_for if self._task is before else 0.0)
        self._silent_for += elapsed
        if self._silent_for < WARN_SECONDS:
            return 0.0
        job = self._blocking_job()
        self.is_caused_by_job = job is not None
        self._warn(job)
        is_alone = self._slots == 1 and job is not None
        return 0.0 if is_alone or self._blocked_for < LASTING_SECONDS else self._blocked_for

    def _blocking_job(self) -> InFlightJob | None:
        task = self._task
        return next((job for job in self._running() if task and job.resources and job.resources.owns(task)), None)

    def _warn(self, job: InFlightJob | None) -> None:
        frames = stack_of(self._event_loop.thread_id or 0)
        if not frames:  # The loop has stopped during this check.
            return
        place = _blocking_line(frames)
        subject = "a middleware or a background task" if job is None else f"job {job.row.id} ({job.row.task_path})"
        self.cause = f"{subject} at {place}"
        if self._warnings.allow(place):
            logger.warning(
                "The event loop has been blocked for %.0f s, which stalls all async tasks of this process. It is "
                "running %s. Make blocking calls with asyncio.to_thread(), and do slow setup in a receiver of "
                "worker_process_started.",
                self._silent_for,
                self.cause,
            )


def _blocking_line(frames: list[tuple[FrameType, int]]) -> str:
    """Return the line at which the innermost coroutine is, because the functions that it calls are free to block."""
    flags = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
    frame, line = next((each for each in frames if each[0].f_code.co_flags & flags), frames[0])
    return f"{frame.f_code.co_filename}:{line} in {frame.f_code.co_name}()"
