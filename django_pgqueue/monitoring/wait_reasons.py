"""What a job waits for, in sentences: for its page in the admin, and for ``pgqueue show``."""

from datetime import timedelta
from typing import Any, NamedTuple

from django.db import connections
from django.utils import timezone
from django.utils.timesince import timesince
from django.utils.translation import gettext, ngettext

from django_pgqueue.core.states import Status
from django_pgqueue.db.limits import blocked_jobs
from django_pgqueue.models import DeferredCall, Job


class Sentence(NamedTuple):
    """A *template* for ``format()``, and its *values*. The value *job* is the id of another job."""

    template: str
    values: dict[str, Any]

    def __str__(self) -> str:
        return self.template.format(**self.values)


def what_keeps(job: Job) -> Sentence | None:
    """Say what *job* waits for, ``None`` if it is not blocked."""
    if job.status != Status.BLOCKED or job.lane is None:
        return None
    key = job.lane.partition(":")[2]
    if (due_in := (job.available_at - timezone.now()).total_seconds()) > 0:
        return Sentence(gettext("Is due in {time}."), {"time": _length(due_in)})
    connection = connections[job._state.db or "default"]
    holder = blocked_jobs.holder_of(connection, job.lane)
    if holder is not None and holder.status == Status.FAILED:
        text = gettext("Waits until somebody requeues or discards job {job} of “{key}”, which has failed.")
        return Sentence(text, {"job": holder.id, "key": key})
    if holder is not None and holder.status == Status.HELD:
        text = gettext("Waits for job {job} of “{key}”, which is held until somebody says whether its effect happened.")
        return Sentence(text, {"job": holder.id, "key": key})
    if holder is not None and holder.holders >= (job.lane_limit or 1):
        return _behind(holder, key)
    room = (job.lane_limit or 1) - (holder.holders if holder else 0)
    if job.lane_rate is not None:
        starts, seconds = blocked_jobs.starts_in(connection, job.lane, job.lane_seconds)
        if seconds is not None and starts >= job.lane_rate:
            text = gettext("Waits for the rate limit of “{key}”: the next job may start in {time}.")
            return Sentence(text, {"key": key, "time": _length(seconds)})
        room = min(room, job.lane_rate - starts)
    if _count_ahead(job) < min(room, blocked_jobs.COUNTED_JOBS):
        return Sentence(gettext("Waits only for a worker: “{key}” has room for it."), {"key": key})
    return Sentence(gettext("Waits for its turn in “{key}”."), {"key": key})


def line_before(job: Job) -> Sentence | None:
    """Say how many jobs stand in line before *job*, ``None`` if there are none."""
    if job.status != Status.BLOCKED:
        return None
    count = _count_ahead(job)
    if count == blocked_jobs.COUNTED_JOBS:
        return Sentence(gettext("At least {count} jobs are in line before it."), {"count": count})
    text = ngettext("{count} job is in line before it.", "{count} jobs are in line before it.", count)
    return Sentence(text, {"count": count}) if count else None


def deferred_call(job: Job) -> Sentence | None:
    """Say so if a call is deferred until *job* ends."""
    calls = DeferredCall.objects.using(job._state.db).filter(task_path=job.task_path, job_key=job.job_key)
    if job.job_key is None or job.finished_at is not None or not calls.exists():
        return None
    return Sentence(gettext("A later call becomes a new job when this one ends or is cancelled."), {})


def _count_ahead(job: Job) -> int:
    if job.lane is None or job.lane_state == "first":
        return 0
    return blocked_jobs.count_ahead(
        connections[job._state.db or "default"], job.lane, job.priority, job.lane_place or job.pk
    )


def _behind(holder: blocked_jobs.Holder, key: str) -> Sentence:
    if holder.status == Status.RUNNING and holder.holders > 1:
        text = gettext("Waits for one of the {count} jobs of “{key}” that run, such as {job}, which began {time} ago.")
        return Sentence(text, {"count": holder.holders, "key": key, "job": holder.id, "time": _length(holder.since)})
    if holder.status == Status.RUNNING:
        text = gettext("Waits for job {job} of “{key}”, which has been running for {time}.")
        seconds = holder.since
    elif holder.status == Status.CANCELLED:
        text = gettext("Waits for job {job} of “{key}”, which was cancelled: its task may still run for {time}.")
        seconds = holder.more
    elif holder.more > 0 and holder.since is None:
        text = gettext("Waits for job {job} of “{key}”, which is due in {time}.")
        seconds = holder.more
    elif holder.more > 0:
        text = gettext("Waits for job {job} of “{key}”, which runs again in {time}.")
        seconds = holder.more
    else:
        text = gettext("Waits for job {job} of “{key}”, which no worker has started yet.")
        seconds = None
    return Sentence(text, {"job": holder.id, "key": key, "time": _length(seconds)})


def _length(seconds: float | None) -> str:
    """Return a time as people say it: "40 seconds", "4 minutes"."""
    whole = max(1, round(seconds or 0))
    if whole < 60:
        return ngettext("%(count)d second", "%(count)d seconds", whole) % {"count": whole}
    now = timezone.now()
    return timesince(now - timedelta(seconds=whole), now, depth=1)
