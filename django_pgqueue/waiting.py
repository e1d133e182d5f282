"""What a blocked job waits for, in sentences: for its page in the admin, and for ``pgqueue show``."""

from datetime import timedelta
from typing import Any, NamedTuple

from django.db import connections
from django.utils import timezone
from django.utils.timesince import timesince
from django.utils.translation import gettext, ngettext

from .models import Job
from .statements import waiting
from .states import Status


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
    connection = connections[job._state.db or "default"]
    holder = waiting.holder_of(connection, job.lane)
    if holder is not None and holder.status == Status.FAILED:
        text = gettext("Waits until somebody requeues or discards job {job} of “{key}”, which has failed.")
        return Sentence(text, {"job": holder.id, "key": key})
    if holder is not None and holder.status == Status.HELD:
        text = gettext("Waits for job {job} of “{key}”, which is held until somebody says whether its effect happened.")
        return Sentence(text, {"job": holder.id, "key": key})
    if holder is not None and holder.holders >= (job.lane_limit or 1):
        return _behind(holder, key)
    if job.lane_rate is not None:
        starts, seconds = waiting.starts_in(connection, job.lane, job.lane_seconds)
        if seconds is not None and starts >= job.lane_rate:
            text = gettext("Waits for the rate limit of “{key}”: the next job may start in {time}.")
            return Sentence(text, {"key": key, "time": _length(seconds)})
    return Sentence(gettext("Waits for its turn in “{key}”."), {"key": key})


def line_before(job: Job) -> Sentence | None:
    """Say how many jobs stand in line before *job*, ``None`` if there are none."""
    if job.status != Status.BLOCKED or job.lane is None or job.lane_state == "first":
        return None
    connection = connections[job._state.db or "default"]
    count = waiting.count_ahead(connection, job.lane, job.priority, job.lane_place or job.pk)
    if count == waiting.COUNTED_JOBS:
        return Sentence(gettext("At least {count} jobs are in line before it."), {"count": count})
    text = ngettext("{count} job is in line before it.", "{count} jobs are in line before it.", count)
    return Sentence(text, {"count": count}) if count else None


def _behind(holder: waiting.Holder, key: str) -> Sentence:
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
