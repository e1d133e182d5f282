"""
The admin actions for jobs: requeue, hold, unhold, start anyway, cancel and discard.

Actions are available in the change list and on the job page. An action on more than CONFIRMATION_THRESHOLD selected
jobs, or on all jobs that match the filters, first shows a confirmation page. Jobs locked by another transaction are
skipped and counted. Every change is recorded in the admin history.

Permissions are checked both when an action is offered and when it is submitted. The changes themselves are methods of
`JobQuerySet`; the messages are in `action_labels`.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, cast

from django import forms
from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.templatetags.admin_urls import add_preserved_filters
from django.contrib.admin.utils import unquote
from django.contrib.auth import get_permission_codename
from django.core.exceptions import PermissionDenied
from django.db import IntegrityError, models, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.translation import gettext_lazy as _

from django_pgqueue.exceptions import JobBusy, JobKeyHeld
from django_pgqueue.models import Job
from django_pgqueue.models.managers import Changed, JobQuerySet

from .action_labels import (
    ACTIONS,
    BUSY,
    BUSY_ONE,
    CANCEL,
    DISCARD,
    HOLD,
    KEY_HELD,
    KEY_HELD_ONE,
    REFERENCED,
    REQUEUE,
    START_ANYWAY,
    UNHOLD,
    ActionLabels,
)
from .changelist import JobChangeList, count_in
from .history import log_many
from .readonly import ReadOnlyAdmin

CONFIRMATION_THRESHOLD = 20  # more selected jobs than this require confirmation
ACTION_FIELDS = ("action", "CHANGE_FORM-action")  # in the change list, and on the job page (Django 6.1+)
ACTIONS_ARE_ON_PAGES = hasattr(admin, "ActionLocation")


def job_action(*, permissions: list[str], one: Any, many: Any) -> Callable[[Callable], Callable]:
    """Register an action for the change list and, on Django 6.1 and later, for the job page."""
    if not ACTIONS_ARE_ON_PAGES:
        return admin.action(permissions=permissions, description=many)
    location = [admin.ActionLocation.CHANGE_LIST, admin.ActionLocation.CHANGE_FORM]
    return admin.action(permissions=permissions, description=one, description_plural=many, location=location)


class JobActionsAdmin(ReadOnlyAdmin):
    """Adds the job actions, each subject to its permission."""

    actions = tuple(ACTIONS)

    @job_action(permissions=["requeue"], one=_("Requeue this job"), many=_("Requeue selected %(verbose_name_plural)s"))
    def requeue(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._run_action(request, queryset, REQUEUE)

    @job_action(permissions=["hold"], one=_("Hold this job"), many=_("Hold selected %(verbose_name_plural)s"))
    def hold(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._run_action(request, queryset, HOLD)

    @job_action(permissions=["hold"], one=_("Unhold this job"), many=_("Unhold selected %(verbose_name_plural)s"))
    def unhold(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._run_action(request, queryset, UNHOLD)

    @job_action(permissions=["cancel"], one=_("Cancel this job"), many=_("Cancel selected %(verbose_name_plural)s"))
    def cancel(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._run_action(request, queryset, CANCEL)

    @job_action(
        permissions=["start"],
        one=_("Start this job now anyway"),
        many=_("Start selected %(verbose_name_plural)s now anyway"),
    )
    def start_anyway(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._run_action(request, queryset, START_ANYWAY)

    @job_action(permissions=["discard"], one=_("Discard this job"), many=_("Discard selected %(verbose_name_plural)s"))
    def discard(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._run_action(request, queryset, DISCARD)

    def has_requeue_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_permission(request, "requeue")

    def has_hold_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_permission(request, "hold")

    def has_start_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_permission(request, "start")

    def has_cancel_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_permission(request, "cancel")

    def has_discard_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_permission(request, "discard")

    def has_action_permission(self, request: HttpRequest, action: ActionLabels) -> bool:
        return getattr(self, f"has_{action.permission}_permission")(request)

    # Views

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(self.action_view)
        return [
            path(f"<path:object_id>/{name}/", view, {"name": name}, name=self.url_name(name).removeprefix("admin:"))
            for name in ACTIONS
        ] + super().get_urls()

    def action_view(self, request: HttpRequest, object_id: str, name: str) -> HttpResponse:
        """Apply the action *name* to one job and redirect to the job's page."""
        if request.method != "POST":
            return HttpResponseNotAllowed(["POST"])
        action = ACTIONS[name]
        if not (self.has_view_permission(request) and self.has_action_permission(request, action)):
            raise PermissionDenied
        job = self.get_object(request, unquote(object_id))
        if job is not None:
            self._change_one(request, job, action)
        # If the job does not exist, Django's change view reports that.
        return self._redirect_if_deleted(request, action, job) or HttpResponseRedirect(
            self._job_url(request, object_id)
        )

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        self._check_action_permissions(request)
        return super().changelist_view(request, extra_context)

    def changeform_view(
        self,
        request: HttpRequest,
        object_id: str | None = None,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        self._check_action_permissions(request)
        return super().changeform_view(request, object_id, form_url, extra_context)

    def render_change_form(
        self,
        request: HttpRequest,
        context: dict[str, Any],
        add: bool = False,
        change: bool = False,
        form_url: str = "",
        obj: Any = None,
    ) -> HttpResponse:
        if obj is not None:
            available = [
                action
                for action in ACTIONS.values()
                if obj.status in action.from_statuses and self.has_action_permission(request, action)
            ]
            if ACTIONS_ARE_ON_PAGES:
                _limit_action_choices(context, [action.name for action in available])
            else:
                context["action_buttons"] = [
                    {"label": action.button, "url": self._job_url(request, str(obj.pk), action.name)}
                    for action in available
                ]
        return super().render_change_form(request, context, add, change, form_url, obj)

    def url_name(self, page: str) -> str:
        return f"admin:{self.opts.app_label}_{self.opts.model_name}_{page}"

    def _check_action_permissions(self, request: HttpRequest) -> None:
        # Django silently ignores an action that the user lacks permission for. Respond with 403 instead.
        requested = {name for field in ACTION_FIELDS for name in request.POST.getlist(field)}
        if any(
            action.name in requested and not self.has_action_permission(request, action) for action in ACTIONS.values()
        ):
            raise PermissionDenied

    def _has_permission(self, request: HttpRequest, name: str) -> bool:
        return request.user.has_perm(f"{self.opts.app_label}.{get_permission_codename(name, self.opts)}")

    # Running an action

    def _run_action(self, request: HttpRequest, queryset: JobQuerySet, action: ActionLabels) -> HttpResponse | None:
        if request.resolver_match is not None and "object_id" in request.resolver_match.kwargs:
            for job in queryset:  # contains only the job of this page
                self._change_one(request, job, action)
                return self._redirect_if_deleted(request, action, job)
        elif _needs_confirmation(request):
            return self._confirmation(request, queryset, action)
        else:
            parts = self._applicable_jobs(request, queryset, action) if _selects_across(request) else [queryset]
            log = partial(self._log_many, request, action)
            try:
                outcomes = [getattr(part, action.name)(log) for part in parts]
                self._report(request, action, Changed(*map(sum, zip(*outcomes, strict=True))))
            except IntegrityError:
                self.message_user(request, REFERENCED, messages.ERROR)
        return None

    def _applicable_jobs(
        self, request: HttpRequest, queryset: JobQuerySet, action: ActionLabels
    ) -> Sequence[models.QuerySet]:
        """Return the jobs in the action's source statuses, oldest slice first. Millions may be in other statuses."""
        return list(self._changelist(request).parts(queryset.filter(status__in=action.from_statuses)))[::-1]

    def _change_one(self, request: HttpRequest, job: Job, action: ActionLabels) -> None:
        values = {"id": job.pk, "job_key": job.job_key}
        try:
            with transaction.atomic(using=job._state.db):
                changed = getattr(job, action.name)()
                if changed:
                    self.log_change(request, job, str(action.history))
        except JobBusy:
            self.message_user(request, BUSY_ONE % values, messages.WARNING)
        except JobKeyHeld:
            self.message_user(request, KEY_HELD_ONE % values, messages.WARNING)
        except IntegrityError:
            self.message_user(request, REFERENCED, messages.ERROR)
        else:
            done_one = action.running_one if changed.running else action.done_one
            text, level = (done_one, messages.SUCCESS) if changed else (action.skipped_one, messages.WARNING)
            self.message_user(request, text % values, level)

    def _report(self, request: HttpRequest, action: ActionLabels, outcome: Changed) -> None:
        no_jobs_found = not any(outcome)
        if outcome.changed or no_jobs_found:
            level = messages.WARNING if no_jobs_found else messages.SUCCESS
            self.message_user(request, action.done % {"count": outcome.changed}, level)
        if outcome.running:
            self.message_user(request, action.running % {"count": outcome.running}, messages.SUCCESS)
        for text, count in ((BUSY, outcome.busy), (KEY_HELD, outcome.key_held), (action.skipped, outcome.skipped)):
            if count:
                self.message_user(request, text % {"count": count}, messages.WARNING)

    def _log_many(self, request: HttpRequest, action: ActionLabels, job_ids: Iterable[int]) -> None:
        log_many(request.user.pk, self.database, job_ids, str(action.history))

    # Confirmation and redirects

    def _confirmation(self, request: HttpRequest, queryset: models.QuerySet, action: ActionLabels) -> HttpResponse:
        changelist = self._changelist(request) if _selects_across(request) else None
        matching, changing = (
            changelist.count(queryset, action.from_statuses)
            if changelist
            else count_in([queryset], action.from_statuses)
        )
        context = {
            **self.page_context(request, action.title),
            "action": action,
            "select_across": _selects_across(request),
            "selected": _selected(request)[:1] if _selects_across(request) else _selected(request),
            "matching": matching,
            "changing": changing,
            "conditions": changelist.conditions() if changelist else [],
            "list_url": request.get_full_path(),
        }
        return TemplateResponse(request, "admin/django_pgqueue/job/confirm.html", context)

    def _changelist(self, request: HttpRequest) -> JobChangeList:
        return cast(JobChangeList, self.get_changelist_instance(request))

    def _redirect_if_deleted(self, request: HttpRequest, action: ActionLabels, job: Job | None) -> HttpResponse | None:
        """Return a redirect to the change list if *action* deleted *job*."""
        if action is not DISCARD or job is None or self.get_object(request, str(job.pk)) is not None:
            return None
        return HttpResponseRedirect(self._with_filters(request, self.url_name("changelist"), []))

    def _job_url(self, request: HttpRequest, object_id: str, page: str = "change") -> str:
        return self._with_filters(request, self.url_name(page), [object_id])

    def _with_filters(self, request: HttpRequest, name: str, args: list[str]) -> str:
        url = reverse(name, args=args, current_app=self.admin_site.name)
        return add_preserved_filters({"preserved_filters": self.get_preserved_filters(request), "opts": self.opts}, url)


def _limit_action_choices(context: dict[str, Any], names: list[str]) -> None:
    """Remove the job actions that are not in *names* from the job page. Actions added by subclasses are kept."""
    form = context.get("action_form")
    if form is None:
        return
    field = form.fields["action"]
    field.choices = [(name, label) for name, label in field.choices if name in names or name not in ACTIONS]
    if not any(name for name, _label in field.choices):
        context["action_form"] = None


def _needs_confirmation(request: HttpRequest) -> bool:
    is_confirmed = request.POST.get("confirmed") == "yes"
    return not is_confirmed and (_selects_across(request) or len(_selected(request)) > CONFIRMATION_THRESHOLD)


def _selects_across(request: HttpRequest) -> bool:
    """Whether the action applies to all jobs that match the filters rather than to the selected ones."""
    return forms.BooleanField(required=False).clean(request.POST.get("select_across"))


def _selected(request: HttpRequest) -> list[str]:
    return request.POST.getlist(ACTION_CHECKBOX_NAME)
