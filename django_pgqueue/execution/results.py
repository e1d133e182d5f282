"""
Build Django's ``TaskResult`` from job rows.

A result stays readable after its queue has been removed from TASKS or its task has been deleted. A requeued job starts
over, so ``worker_ids`` and ``errors`` only cover the counted attempts since the requeue. The admin shows all attempts.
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
    Return the result of a job that was just enqueued.

    *created_at* is a Unix timestamp. *args* and *kwargs* come from `serialization.normalize_call`.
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
    Return the current result of *job*. *earlier* are all its counted failed attempts, oldest first.

    *created* is false if an enqueue found this job instead of inserting a new one.
    """
    status = Status(job.status)
    # Running and successful attempts have no JobAttempt row.
    unrecorded = [job.claimed_by or ""] if status in (Status.RUNNING, Status.DONE) and job.attempts else []
    recent = _most_recent(earlier, job.attempts - len(unrecorded))
    args, kwargs = _arguments_of(job)
    result: JobResult = JobResult(
        task=rerouted(
            _find_task(job.task_path),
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
        object.__setattr__(result, "_return_value", job.return_value)  # The constructor has no argument for it.
    return result


def from_claim(job: ClaimedJob, task: DjangoTask, earlier: Sequence[EarlierAttempt]) -> JobResult:
    """Return the result of a claimed *job* whose attempt is running."""
    # Decode them again, because the task may have mutated its arguments.
    args, kwargs = serialization.decode_call(job.args, job.kwargs)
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
    """Mark a running *result* as finished. ``TaskResult`` is frozen, and Django has no API for this."""
    object.__setattr__(result, "finished_at", timezone.now())
    if error is None:
        object.__setattr__(result, "status", TaskResultStatus.SUCCESSFUL)
        object.__setattr__(result, "_return_value", None if return_value is None else json.loads(return_value))
    else:
        object.__setattr__(result, "status", TaskResultStatus.FAILED)
        result.errors.append(TaskError(exception_class_path=error.class_path, traceback=error.traceback))


def _arguments_of(job: "Job") -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments of *job*, or empty ones if the stored values are invalid."""
    try:
        return serialization.validate_stored_call(job.args, job.kwargs)
    except ValueError:
        return [], {}


def _find_task(task_path: str) -> DjangoTask:
    try:
        return registry.find(task_path)
    except registry.UnknownTask:
        return _missing_task(task_path)


def _missing_task(task_path: str) -> DjangoTask:
    """
    Return a placeholder for a task that no longer exists. It has the same path and raises `UnknownTask` if called.
    """

    def missing(*args: Any, **kwargs: Any) -> None:
        raise registry.UnknownTask(f"The task {task_path!r} no longer exists.")

    missing.__module__, _, missing.__name__ = task_path.rpartition(".")
    missing.__qualname__ = missing.__name__
    task = object.__new__(DjangoTask)  # Skip __init__(), which would validate the function.
    defaults = {"func": missing, "takes_context": False}
    for field in fields(DjangoTask):
        object.__setattr__(task, field.name, defaults.get(field.name))
    return task


def _most_recent(earlier: Sequence[EarlierAttempt], count: int) -> Sequence[EarlierAttempt]:
    return earlier[-count:] if count > 0 else []


def _errors(attempts: Sequence[EarlierAttempt]) -> list[TaskError]:
    return [TaskError(exception_class_path=attempt.error_class, traceback=attempt.traceback) for attempt in attempts]
