"""Send ``task_started`` and ``task_finished``, so that a receiver that fails can't affect the job."""

import logging

from django.dispatch import Signal
from django.tasks import TaskResult, task_backends
from django.utils.module_loading import import_string

from django_pgqueue.core.errors import is_keyboard_interrupt, sanitize_exception
from django_pgqueue.core.outcomes import ErrorRecord
from django_pgqueue.core.result_ids import without_token

logger = logging.getLogger("django_pgqueue")


def send_signal(signal: Signal, name: str, result: TaskResult) -> None:
    """Send *signal*, and log exceptions from its receivers."""
    errors: list[BaseException]
    try:
        responses = signal.send_robust(sender=_sender(result.backend), task_result=result)
        errors = [response for _receiver, response in responses if isinstance(response, Exception)]
    except BaseException as raised:  # send_robust() lets SystemExit through, skipping the remaining receivers.
        if is_keyboard_interrupt(raised):
            raise
        errors = [raised]
    for error in map(sanitize_exception, errors):
        summary = ErrorRecord.of(error).summary
        path = result.task.module_path
        job_id = without_token(result.id)
        logger.warning("A receiver of %s failed for job %s (%s): %s", name, job_id, path, summary, exc_info=error)


def _sender(backend: str) -> type | None:
    """Return the class of the backend with this alias, or ``None`` if the alias is no longer configured."""
    # Read the settings: Django creates a backend instance per context, and each job has its own context.
    configured = task_backends.settings.get(backend)
    return import_string(configured["BACKEND"]) if configured is not None else None
