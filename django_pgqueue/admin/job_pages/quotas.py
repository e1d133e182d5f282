"""The quotas that are paused or booked ahead. They are shown, and resumed, on the page of concurrency groups."""

from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from django.contrib import messages
from django.core.exceptions import PermissionDenied
from django.db import connections
from django.db.models import F
from django.db.models.functions import Greatest
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext

from django_pgqueue.admin.readonly import ReadOnlyAdmin
from django_pgqueue.admin.rendering.display import relative_time
from django_pgqueue.admin.versions import version_of, were_shown
from django_pgqueue.core.formatting import format_count, format_duration
from django_pgqueue.db import quotas
from django_pgqueue.db.base import fetch
from django_pgqueue.functions import ClockTimestamp
from django_pgqueue.models import QuotaState

SHOWN_QUOTAS = 25
RESUME_PERMISSION = "django_pgqueue.pause_queue"


class QuotaRow(NamedTuple):
    pk: int
    name: str
    rate: str
    pause_ends: str
    pause_version: str
    next_turn: str
    backlog_ends: str


def context(model_admin: ReadOnlyAdmin, request: HttpRequest) -> dict[str, Any]:
    """Return the context of ``quotas.html``: paused quotas first, then those that are booked furthest ahead."""
    found = list(
        QuotaState.objects.using(model_admin.database)
        .annotate(now=ClockTimestamp(), busy_until=Greatest("free_at", "snoozed_until"))
        .annotate(pause_left=Greatest("paused_until", "now") - F("now"))
        .filter(busy_until__gt=F("now"))
        .order_by("-pause_left", "-busy_until")[: SHOWN_QUOTAS + 1]
    )
    return {
        "quotas": [_row(state) for state in found[:SHOWN_QUOTAS]],
        "has_more_quotas": len(found) > SHOWN_QUOTAS,
        "can_resume": request.user.has_perm(RESUME_PERMISSION),
    }


def _row(state: Any) -> QuotaRow:
    rate = {"count": format_count(state.units), "time": format_duration(state.period_seconds)}
    is_paused = state.paused_until is not None and state.paused_until > state.now
    has_backlog = state.busy_until > max(state.free_at, state.now)
    return QuotaRow(
        pk=state.pk,
        name=state.name,
        rate=gettext("%(count)s per %(time)s") % rate,
        pause_ends=relative_time(state.paused_until, state.now) if is_paused else "",
        pause_version=_pause_version(state),
        next_turn=relative_time(max(state.free_at, state.now), state.now),
        backlog_ends=relative_time(state.busy_until, state.now) if has_backlog else "",
    )


def _pause_version(state: QuotaState) -> str:
    return version_of(state.paused_until) if state.paused_until else ""


def resume(model_admin: ReadOnlyAdmin, request: HttpRequest) -> HttpResponse:
    if not request.user.has_perm(RESUME_PERMISSION):
        raise PermissionDenied
    name, version = "", ""
    with suppress(ValueError, QuotaState.DoesNotExist):
        # The form has the id, because browsers change line breaks in values.
        state = QuotaState.objects.using(model_admin.database).get(pk=int(request.POST.get("quota", "")))
        name, version = state.name, _pause_version(state)
    if version and not were_shown(request.POST, version):
        text = gettext("The quota was not resumed, because it was paused again after you opened the page.")
        model_admin.message_user(request, text, messages.WARNING)
    elif name and quotas.resume(partial(fetch, connections[model_admin.database]), name):
        text = gettext("The quota “%(name)s” was resumed. Jobs that it has snoozed keep their times.")
        model_admin.message_user(request, text % {"name": name}, messages.SUCCESS)
    else:
        model_admin.message_user(request, gettext("This quota is not paused."), messages.WARNING)
    return HttpResponseRedirect(model_admin.url("groups"))
