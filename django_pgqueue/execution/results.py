"""
From rows to Django's TaskResult.

A result can be read even if its queue has been removed from TASKS since, or its task has been deleted. A requeued job
starts afresh, so ``worker_ids`` and ``errors`` are those of the counted attempts since the requeue. The admin shows
all.
"""

import json
from collections.abc import Sequence
from dataclasses import fields
from typing import TYPE_CHECKING, Any

from django.utils import timezone

from django_pgqueue import registry
from django_pgqueue.compat import Task as DjangoTask
from django_pgqueue.compat import TaskError, TaskResult, TaskResultStatus
from django_pgqueue.core import serialization
from django_pgqueue.core.outcomes import ClaimedJob, ErrorRecord
from django_pgqueue.core.states import RESULT_STATUS, Status
from django_pgqueue.db.claim import EarlierAttempt
from django_pgqueue.functions import to_datetime
from django_pgqueue.tasks import JobResult, rerouted

if TYPE_CHECKING:
    from django_pgqueue.models import Job


def from_new_job(
    task: DjangoTask, backend: str, job_id: int, created_at: float, args: list[Any], kwargs: dict[str, Any]
) -> JobResult:
    """
    Return the result of a job just enqueued; *created_at* is in seconds since 1970.

    *args* and *kwargs* are as `payload.normalize_call` returns them.
    """
    return JobResult(
        task=task,
        id=str(job_id),
        status=TaskResultStatus.READY,
        enqueued_at=to_datetime(created_at),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=backend,
        errors=[],
        worker_ids=[],
    )


def from_row(job: "Job", earlier: Sequence[EarlierAttempt], *, created: bool = True) -> JobResult:
    """
    Return the result of *job* as it is now. *earlier* are all its counted failed attempts, oldest first.

    *created* is False if an enqueue has found this job instead of inserting one.
    """
    status = Status(job.status)
    # An attempt that is running, or has succeeded, has no row of its own.
    unrecorded = [job.claimed_by or ""] if status in (Status.RUNNING, Status.DONE) and job.attempts else []
    recent = _most_recent(earlier, job.attempts - len(unrecorded))
    args, kwargs = _readable_call(job)
    result: JobResult = JobResult(
        task=rerouted(
            _task_at(job.task_path),
            backend=job.backend,
            priority=job.priority,
            queue_name=job.queue_name,
            run_after=job.available_at if job.attempts == 0 and job.available_at > job.created_at else None,
        ),
        id=str(job.pk),
        status=RESULT_STATUS[status],
        enqueued_at=job.created_at,
        started_at=job.started_at,
        last_attempted_at=job.claimed_at if job.attempts else None,
        finished_at=job.finished_at,
        args=args,
        kwargs=kwargs,
        backend=job.backend,
        errors=_errors(recent),
        worker_ids=[attempt.worker for attempt in recent] + unrecorded,
        created=created,
    )
    if status == Status.DONE:
        object.__setattr__(result, "_return_value", job.return_value)  # no constructor argument sets it
    return result


def from_claim(job: ClaimedJob, task: DjangoTask, earlier: Sequence[EarlierAttempt]) -> JobResult:
    """Return the result of a claimed *job* while an attempt is running."""
    args, kwargs = serialization.decode_call(
        job.args, job.kwargs
    )  # again, since the task may have changed its arguments
    recent = _most_recent(earlier, job.attempts - 1)
    return JobResult(
        task=rerouted(task, backend=job.backend, priority=job.priority, queue_name=job.queue_name, run_after=None),
        id=str(job.id),
        status=TaskResultStatus.RUNNING,
        enqueued_at=to_datetime(job.created_at),
        started_at=to_datetime(job.started_at),
        last_attempted_at=to_datetime(job.claimed_at),
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=job.backend,
        errors=_errors(recent),
        worker_ids=[*(attempt.worker for attempt in recent), job.claimed_by],
    )


def finish(result: TaskResult, error: ErrorRecord | None, return_value: str | None = None) -> None:
    """Turn the result of a running attempt into that of a finished job. Django offers no way but to set the fields."""
    object.__setattr__(result, "finished_at", timezone.now())
    if error is None:
        object.__setattr__(result, "status", TaskResultStatus.SUCCESSFUL)
        object.__setattr__(result, "_return_value", None if return_value is None else json.loads(return_value))
    else:
        object.__setattr__(result, "status", TaskResultStatus.FAILED)
        result.errors.append(TaskError(exception_class_path=error.class_path, traceback=error.traceback))


def _readable_call(job: "Job") -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments of *job*, or none if someone has edited them to something that cannot be read."""
    try:
        return serialization.validate_stored_call(job.args, job.kwargs)
    except ValueError:
        return [], {}


def _task_at(task_path: str) -> DjangoTask:
    try:
        return registry.find(task_path)
    except registry.UnknownTask:
        return _missing_task(task_path)


def _missing_task(task_path: str) -> DjangoTask:
    """Return a stand-in for a task whose code is gone. It has the path, and raises `UnknownTask` when it is called."""

    def missing(*args: Any, **kwargs: Any) -> None:
        raise registry.UnknownTask(f"There is no task {task_path!r} any more.")

    missing.__module__, _, missing.__name__ = task_path.rpartition(".")
    missing.__qualname__ = missing.__name__
    task = object.__new__(DjangoTask)  # without __init__, which would check the function
    defaults = {"func": missing, "takes_context": False}
    for field in fields(DjangoTask):
        object.__setattr__(task, field.name, defaults.get(field.name))
    return task


def _most_recent(earlier: Sequence[EarlierAttempt], count: int) -> Sequence[EarlierAttempt]:
    return earlier[-count:] if count > 0 else []


def _errors(attempts: Sequence[EarlierAttempt]) -> list[TaskError]:
    return [TaskError(exception_class_path=attempt.error_class, traceback=attempt.traceback) for attempt in attempts]
