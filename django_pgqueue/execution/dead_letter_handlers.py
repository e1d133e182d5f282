"""What an attempt does first if its job has a handler or is one; see `core.dead_letter_handlers`."""

import json
import logging
from contextlib import suppress

from django.tasks.base import Task

from django_pgqueue.core.dead_letter_handlers import STOPPED_TEXT, DeadLetter, stored_handler
from django_pgqueue.core.jsonb import dump_jsonb
from django_pgqueue.core.outcomes import UNAVAILABLE_SECONDS, Cancelled, ClaimedJob, ErrorRecord, Outcome, Released
from django_pgqueue.core.task_options import options_of
from django_pgqueue.core.text import one_line
from django_pgqueue.db.dead_letter_handlers import start_statement
from django_pgqueue.exceptions import Cancel, ClaimLost

from . import job_updates
from .connections.committing import commit_alone
from .connections.early_release import borrowing_connections
from .task_settings import backend_of

logger = logging.getLogger("django_pgqueue")


def has_outdated_handler(job: ClaimedJob, task: Task) -> bool:
    """Return whether *job* stores another handler than its *task* now has."""
    with suppress(ValueError, RecursionError):
        return json.loads(job.on_dead_letter or "null") != _handler_of(job, task)
    return True


def store_handler(job: ClaimedJob, task: Task, database: str | None) -> None:
    """Commit the handler of *task* before the task starts, because it may end the process."""
    handler = _handler_of(job, task)
    try:
        with borrowing_connections(), suppress(ClaimLost):
            columns = {"on_dead_letter": handler and dump_jsonb(handler)}
            job_updates.write(database or backend_of(job.backend).database, job.claim, columns)
    except Exception:
        logger.exception(
            "Could not update the handler of job %s. That matters only if this attempt is the last.", job.id
        )


def _handler_of(job: ClaimedJob, task: Task) -> dict[str, object] | None:
    return stored_handler(task, backend_of(job.backend).settings.max_attempts)


def start(job: ClaimedJob, task: Task, database: str | None) -> Outcome | None:
    """Commit that the handler *task* is about to be called for *job*. If it must not be, return the outcome instead."""
    if (dead_letter := DeadLetter.from_json(job.dead_letter)) is None:
        return None
    statement = start_statement(job.claim, dead_letter.job_id, is_atomic=options_of(task).atomic)
    try:
        with borrowing_connections():
            if commit_alone(database or backend_of(job.backend).database, *statement):
                return None
    except Exception as error:
        logger.exception("Could not check whether job %s was requeued. Its handler waits.", dead_letter.job_id)
        return Released(job.claim, UNAVAILABLE_SECONDS, reason=one_line(error))
    # Or the claim is lost, and then no outcome is written.
    reason = f"Job {dead_letter.job_id} {STOPPED_TEXT} had done anything."
    return Cancelled(job.claim, ErrorRecord.plain(Cancel, reason))
