"""
Link a job's page to its workers, and to the effects that have stopped it.

The admin classes of those models decide what a user may open, and a project may have unregistered them.
"""

import re
from ast import literal_eval
from collections.abc import Iterable

from django.contrib.admin import AdminSite
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html

from django_pgqueue.admin.locked_tables import unless_locked
from django_pgqueue.admin.visible_jobs import permitted
from django_pgqueue.core.errors import storable_text
from django_pgqueue.core.names import is_foreground_owner, worker_name_from_owner
from django_pgqueue.core.states import Status
from django_pgqueue.models import Effect, Job, Worker
from django_pgqueue.models.effects import IS_OPEN, awaited_effects

from .display import breakable

CHECKED_EFFECTS = 20  # of a job, for the user's permission
# The errors of `once` have the ``repr()`` of the key.
EFFECT_IN_ERROR = re.compile(r"""[Tt]he effect ('(?:[^'\\]|\\.)+'|"(?:[^"\\]|\\.)+") (?:has )?happened""")


def workers_html(request: HttpRequest, site: AdminSite, owners: Iterable[str | None]) -> dict[str, str]:
    """
    Return the worker's name for each of the *owners* of claims, as a link if its row still exists.

    The tooltip has the owner, which also identifies the child process.
    """
    names = {owner: _worker_name(owner) for owner in owners if owner}
    urls = _worker_urls(request, site, set(names.values()))
    return {
        owner: format_html('<a href="{}" title="{}">{}</a>', urls[name], owner, breakable(name))
        if name in urls
        else format_html('<span title="{}">{}</span>', owner, breakable(name))
        for owner, name in names.items()
    }


def _worker_name(owner: str) -> str:
    """``pgqueue run`` claims a job without a worker."""
    return owner if is_foreground_owner(owner) else worker_name_from_owner(owner)


def _worker_urls(request: HttpRequest, site: AdminSite, names: set[str]) -> dict[str, str]:
    if not (names and site.is_registered(Worker)):
        return {}
    model_admin = site.get_model_admin(Worker)
    if not model_admin.has_view_or_change_permission(request):
        return {}
    workers = model_admin.get_queryset(request).filter(name__in=names)
    found = unless_locked(workers.db, lambda: list(workers)) or []
    return {
        worker.name: reverse("admin:django_pgqueue_worker_change", args=[worker.pk], current_app=site.name)
        for worker in permitted(model_admin.has_view_or_change_permission, request, found)
    }


def outcome_url(request: HttpRequest, site: AdminSite, job: Job) -> str | None:
    """Return the URL of the effect that has stopped *job*, or of a list of several, if the user can answer any."""
    if not (site.is_registered(Effect) and (ids := awaited_effects(job) or _effect_in_error(job))):
        return None
    model_admin = site.get_model_admin(Effect)
    effects = permitted(
        model_admin.has_change_permission,
        request,
        model_admin.get_queryset(request).filter(pk__in=ids[:CHECKED_EFFECTS]),
    )
    if len(effects) > 1:
        return reverse("admin:django_pgqueue_effect_changelist", current_app=site.name) + f"?q=%23{job.pk}"
    return (
        reverse("admin:django_pgqueue_effect_change", args=[effects[0].pk], current_app=site.name) if effects else None
    )


def _effect_in_error(job: Job) -> list[int]:
    """Find the effect by the key in the job's error. No effect lists a job that has failed for its missing result."""
    if job.status != Status.FAILED or not (match := EFFECT_IN_ERROR.search(job.last_error or "")):
        return []
    try:
        key = storable_text(literal_eval(match[1]))
    except SyntaxError:  # Any task can raise an error with these words.
        return []
    return list(Effect.of_all_tenants.using(job._state.db).filter(IS_OPEN, key=key).values_list("pk", flat=True))
