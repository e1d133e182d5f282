"""What an attempt needs from the code that runs it. Workers, ``pgqueue run`` and `run_jobs` differ only in this."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from asgiref.sync import async_to_sync
from django.tasks.base import Task

from django_pgqueue.core.job_result import Progress
from django_pgqueue.core.outcomes import Outcome, Succeeded
from django_pgqueue.exceptions import Interruption


class Executor:
    """
    The strategy for calling a task.

    This base class calls the task directly. A slot's executor makes the call interruptible. Both it and the executor of
    `run_jobs` run atomic tasks in a transaction that also finalizes the job.
    """

    __slots__ = ()
    finalizes = False  # Whether `atomically` writes and commits the outcome that it returns.
    database: str | None = None  # The alias of the job's database, if known.

    def call(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Call *task* in this thread, or in an event loop if it is async, and return its return value."""
        return task.call(*args, **kwargs)

    async def acall(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Await the async *task* and return its return value."""
        return await task.acall(*args, **kwargs)

    def wait_for(self, function: Callable[[], Awaitable[Any]]) -> Any:
        """Await *function* in an event loop, run its sync calls in this thread, and return its return value."""
        return async_to_sync(function)()

    def check_transactions(self) -> None:
        """Raise `TransactionLeftOpen` if the task or its middleware has returned with uncommitted writes."""

    def atomically(self, perform: Callable[[], Succeeded]) -> Succeeded:
        """Run an atomic task by calling *perform* in a transaction. By default, the caller provides the transaction."""
        return perform()

    def postponed(self) -> Outcome | None:
        """Return the outcome if the job must not start, because its task is paused."""
        return None

    def is_outdated(self, task: Task) -> bool:
        """
        Return whether the job must not start, because it lacks the limits of *task* or was admitted under others.

        If the job needs a key that can't be computed, raise the error of the key's template or function.
        """
        return False

    def is_lost(self) -> bool:
        """Return whether the claim is lost. Tasks see this as ``context.cancelled``."""
        return False

    def reason(self) -> type[Interruption] | None:
        """Return the reason for which the worker interrupted the task, or ``None`` if it didn't."""
        return None

    def report_progress(self, progress: Progress) -> None:
        """Arrange for *progress* to be written. Called from any thread, and must not block."""

    def captured_log(self) -> str:
        """Return the last lines that the attempt has logged, to be stored if it fails."""
        return ""


DIRECT_EXECUTOR = Executor()
