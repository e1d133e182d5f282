"""
Say on a job's page who has its message, if the job's status doesn't tell.

This is read from the job's `Delivery`, so it is true whatever has happened to the job since, and costs sending nothing.
"""

from typing import Any, TypeGuard

from django.utils.translation import gettext, ngettext

from django_pgqueue.models import Job

from . import deliveries, privileges, refusals
from .models import Delivery


def describe(job: Job) -> list[str]:
    """Return the sentences about *job*, if any."""
    database, metadata = job._state.db, job.metadata
    progress = refusals.progress_in(metadata)
    if not had_message(metadata) or (job.status == "done" and not (progress and progress.handed_over)):
        return []
    if database is None or not privileges.can_read(database, Delivery._meta.db_table):
        return []
    delivery = Delivery.objects.using(database).filter(pk=job.pk).first()
    remaining = [] if delivery is None or delivery.refusal == deliveries.ALREADY_SENT else delivery.recipients
    if progress and remaining is not None and (unreached := [*remaining, *progress.handed_over]):
        return _describe_progress(progress.total, unreached)
    # A job that an earlier release has run has no progress, but may have left recipients to dead letters.
    return [gettext("The message was sent.")] if remaining == [] and refusals.DEAD_LETTERS not in metadata else []


def had_message(metadata: object) -> TypeGuard[dict[str, Any]]:
    """Return whether a job with this *metadata* was enqueued with a message, which only sending it deletes."""
    return isinstance(metadata, dict) and "recipients" in metadata


def _describe_progress(total: int, unreached: list[str]) -> list[str]:
    count = ngettext("Sent to %(sent)d of %(total)d recipient.", "Sent to %(sent)d of %(total)d recipients.", total)
    return [
        count % {"sent": total - len(unreached), "total": total},
        gettext("This job has not reached: %(addresses)s") % {"addresses": ", ".join(map(str, unreached))},
    ]
