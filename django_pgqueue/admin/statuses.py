"""The statuses that the admin shows. Some narrow a stored status: a pending job may be due, scheduled or retrying."""

from datetime import datetime
from typing import Any, NamedTuple

from django.db.models import Q
from django.db.models.functions import Now
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import pgettext_lazy

from django_pgqueue.core.states import CancelReason, Status
from django_pgqueue.models import Job

from .display import seconds_between

AWAITS_DEPENDENCIES = Q(lane_state="dependencies")


class Substatus(NamedTuple):
    status: Status
    label: Any
    condition: Q


SUBSTATUSES = {
    "due": Substatus(Status.PENDING, pgettext_lazy("job status", "due"), Q(available_at__lte=Now())),
    "scheduled": Substatus(
        Status.PENDING, pgettext_lazy("job status", "scheduled"), Q(available_at__gt=Now(), attempts=0)
    ),
    "retrying": Substatus(
        Status.PENDING, pgettext_lazy("job status", "retrying"), Q(available_at__gt=Now(), attempts__gt=0)
    ),
    "dependencies": Substatus(
        Status.BLOCKED, pgettext_lazy("job status", "waiting for dependencies"), AWAITS_DEPENDENCIES
    ),
    "expired": Substatus(
        Status.CANCELLED, pgettext_lazy("job status", "expired"), Q(cancel_reason=CancelReason.EXPIRED)
    ),
}


def stored_status(name: Any) -> Any:
    """Return the status that jobs have in the database if the admin lists them as *name*."""
    return SUBSTATUSES[name].status if name in SUBSTATUSES else name


def with_status(name: str) -> Q:
    """Return a condition on the status or substatus *name* that matches its partial indexes."""
    if name in SUBSTATUSES:
        return with_status(SUBSTATUSES[name].status) & SUBSTATUSES[name].condition
    if name == Status.BLOCKED:
        return Q(status=name) & (Q(lane__isnull=False) | AWAITS_DEPENDENCIES)
    return Q(status=name)


def shown_status(job: Job, now: datetime) -> str:
    if job.status == Status.PENDING and seconds_between(now, job.available_at) > 0:
        return "retrying" if job.attempts else "scheduled"
    if job.status == Status.CANCELLED and job.cancel_reason == CancelReason.EXPIRED:
        return "expired"
    return job.status


def status_html(job: Job, now: datetime) -> SafeString:
    name = shown_status(job, now)
    label = SUBSTATUSES[name].label if name in SUBSTATUSES else Status(name).label
    return format_html('<span class="pgqueue-state {}">{}</span>', name, label)
