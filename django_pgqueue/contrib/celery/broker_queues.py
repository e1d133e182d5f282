"""Answer the questions that Celery and monitoring tools ask a broker about a queue: its messages and its consumers."""

from django.db.models.functions import Now

from django_pgqueue.models import Job, JobQuerySet, Worker

from . import jobs
from .conf import Options


def due_jobs(celery_queue: str, options: Options) -> JobQuerySet[Job]:
    """Return the jobs that a broker would hold in *celery_queue*. Those with a future ETA would be at a worker."""
    waiting = jobs.queued_jobs(options)
    return waiting.filter(queue_name=options.queue_name(celery_queue), available_at__lte=Now())


def list_messages(celery_queue: str, start: int, end: int, options: Options) -> list[bytes]:
    """
    Return the due messages of *celery_queue* as Redis's LRANGE does.

    Redis's list has the next message last, at index -1. The query has it first, so its positions run the other way.
    """
    next_first = due_jobs(celery_queue, options).order_by("-priority", "available_at", "pk")
    length = next_first.count() if start >= 0 or end >= 0 else 0  # Negative indexes don't need it.
    first, last = _position(end, length), _position(start, length)
    found = list(next_first[max(first, 0) : max(last + 1, 0)])
    return [message.to_redis(job.available_at) for job in reversed(found) if (message := jobs.message_of(job))]


def _position(index: int, length: int) -> int:
    """Return how many messages run before the one at *index* of Redis's list. It is negative beyond the list's end."""
    last_index = -1 if index < 0 else length - 1
    return last_index - index


def count_consumers(celery_queue: str, options: Options) -> int:
    return sum(serves(worker, celery_queue, options) for worker in live_workers(options))


def live_workers(options: Options) -> list[Worker]:
    """Return the live workers of the bridge's backend, oldest first."""
    workers = Worker.objects.using(options.task_backend.database)
    return list(workers.alive().with_silence().filter(backend=options.backend).order_by("pk"))


def serves(worker: Worker, celery_queue: str, options: Options) -> bool:
    name, queues = options.queue_name(celery_queue), worker.serves or {}
    return name in (queues.get("named") or [name]) and name not in queues.get("excluded", ())
