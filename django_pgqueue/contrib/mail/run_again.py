"""Let *Run again* send a message that is still stored, and skip the other jobs of the app."""

from collections.abc import Mapping, Sequence

from django_pgqueue.models import Job

from . import refusals, serialization
from .models import Delivery, Message
from .tasks import metadata_of, send_email


def without_message(database: str, job_ids: Sequence[int]) -> set[int]:
    """Return the app's jobs among *job_ids*, except the done ones with a message. The others may yet delete theirs."""
    jobs = Job.objects.using(database).filter(pk__in=job_ids, task_path=send_email.module_path)
    statuses = dict(jobs.values_list("pk", "status"))
    done = [job_id for job_id, status in statuses.items() if status == "done"]
    return statuses.keys() - Delivery.objects.using(database).filter(pk__in=done).values_list("pk", flat=True)


def copy_messages(database: str, copy_ids: Mapping[int, int]) -> None:
    """Store the message of each original job for its copy. It gets a new ID, because mail clients hide a known one."""
    jobs, deliveries = Job.objects.using(database), Delivery.objects.using(database)
    originals = jobs.filter(pk__in=list(copy_ids), task_path=send_email.module_path)
    for job_id, metadata in originals.values_list("pk", "metadata"):
        data = serialization.with_new_headers(deliveries.values_list("message__data", flat=True).get(pk=job_id))
        message = Message.objects.using(database).create(data=data)
        deliveries.create(job_id=copy_ids[job_id], message_id=message.pk)
        jobs.filter(pk=copy_ids[job_id]).update(metadata=refusals.without_notes(metadata or {}) | metadata_of(data))
