"""How a job and the job of its handler refer to each other, for display; see `core.dead_letter_handlers`."""

from django_pgqueue.core.dead_letter_handlers import STOPPED_TEXT

from .calls import stored_json
from .databases import database_of
from .jobs import Job
from .limits import DeferredCall


def handler_path(job: Job) -> str | None:
    """Return the path of the task that is enqueued if *job* becomes a dead letter."""
    match stored_json(job, "on_dead_letter"):
        case {"task_path": str(path)}:
            return path
    return None


def dead_letter_id(job: Job) -> int | None:
    """Return the ID of the job whose failure *job* handles."""
    match stored_json(job, "dead_letter"):
        case {"job_id": int(job_id)}:
            return job_id
    return None


def was_stopped(job: Job) -> bool:
    """Return whether a requeue of its dead letter is why the handler's *job* was cancelled."""
    return STOPPED_TEXT in (job.last_error or "")


def is_handler_refused(job: Job) -> bool:
    """Return whether the job of the handler still waits for the database to accept it."""
    calls = DeferredCall.objects.using(database_of(job)).filter(task_path=job.task_path)
    return job.handler_job_id is not None and calls.filter(job_id=job.handler_job_id).exists()
