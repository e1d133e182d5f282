"""
Async jobs that follow each other in one slot, without waking its thread.

A change of threads takes longer than a short async task. So when a job has succeeded and has had no synchronous parts,
the event loop itself ends it and begins the next. Whatever may block is left to the slot's thread: imports, receivers,
spans, rules for backoff, and database connections.
"""

import logging
from collections.abc import Callable
from functools import cache
from inspect import iscoroutinefunction
from typing import Any, NamedTuple

from django_pgqueue import registry
from django_pgqueue.execution import attempt, tracing
from django_pgqueue.execution.attempt import FinishedAttempt, RunningAttempt

from ...compat import should_send, task_started
from .event_loop import EventLoop
from .job import InFlightJob

is_async = cache(iscoroutinefunction)  # to find this out takes a tenth of the time that an empty job takes


def suits_series(job: InFlightJob) -> bool:
    """Whether the task of *job* is async, and no code of the project has to run before it."""
    task = registry.found(job.row.task_path)
    if task is None or not is_async(task.func) or attempt.involves_lane(job.row, task):
        return False
    return not (job.is_lost or tracing.is_enabled() or should_send(task_started, logging.INFO))


class Called(NamedTuple):
    """An attempt whose task has *returned* something, or raised *error*."""

    running: RunningAttempt
    returned: Any
    error: BaseException | None


class Series:
    """
    *call* returns the coroutine that calls the task of a job. *advance* is given a job and how it has ended, and
    returns the next one if any waits.
    """

    def __init__(
        self,
        event_loop: EventLoop,
        call: Callable[[InFlightJob, RunningAttempt], Any],
        advance: Callable[[InFlightJob, FinishedAttempt], InFlightJob | None],
    ) -> None:
        self._event_loop = event_loop
        self._call = call
        self._advance = advance
        self._job: InFlightJob | None = None
        self._begun: RunningAttempt | None = None

    def run(self, first: InFlightJob) -> tuple[InFlightJob | None, Called | None]:
        """
        Run jobs from the *first* on, in the slot's thread.

        Return the job that this thread has to end, if there is one, and what came of its task, if that was called.
        """
        if not self._begin(first):
            return first, None
        end = self._event_loop.run(self._call_task, again=self._go_on)
        job, running, self._job, self._begun = self._job, self._begun, None, None
        return job, None if running is None else Called(running, *end)

    def _begin(self, job: InFlightJob | None) -> bool:
        """Make *job* the one in hand. Return whether its task can be called next."""
        self._job, self._begun = job, None
        if (
            job is not None
            and suits_series(job)
            and isinstance(running := attempt.begin(job.row, job.earlier), RunningAttempt)
        ):
            self._begun = running
        return self._begun is not None

    def _call_task(self) -> Any:
        assert self._job is not None and self._begun is not None
        return self._call(self._job, self._begun)

    def _go_on(self, returned: Any) -> bool:
        """End the job in hand, whose task has *returned*, and begin the next. Return as `_begin` does."""
        assert self._job is not None and self._begun is not None
        try:
            succeeded = self._begun.succeeded(returned)
        except Exception:  # the slot's thread tries again to store it: a lazy value may need the database
            return False
        return self._begin(self._advance(self._job, self._begun.ended(succeeded)))
