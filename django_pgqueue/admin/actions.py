"""
Requeue, hold, unhold, start anyway, cancel and discard: as actions of the list, and on the page of one job.

For up to UNCONFIRMED_JOBS selected jobs, a verb is done at once. For more, or for all that match the filter, a page
first asks for a confirmation and says how many jobs would change. Busy jobs are passed over and counted.

Each verb needs its permission. That is checked twice: when Django offers the action, and when the request arrives. What
the verbs do is in `managers`, what is said about them in `words`.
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
    BUSY,
    BUSY_ONE,
    CANCEL,
    DISCARD,
    HOLD,
    KEY_HELD,
    KEY_HELD_ONE,
    REFERRED_TO,
    REQUEUE,
    START_ANYWAY,
    UNHOLD,
    VERBS,
    Words,
)
from .changelist import JobChangeList, count_in
from .history import log_many
from .readonly import ReadOnlyAdmin

UNCONFIRMED_JOBS = 20  # how many selected jobs may be changed without a confirmation
ACTION_FIELDS = ("action", "CHANGE_FORM-action")  # the form fields in the list, and on the page of a job (Django 6.1)
ACTIONS_ARE_ON_PAGES = hasattr(admin, "ActionLocation")


def verb_action(*, permissions: list[str], one: Any, many: Any) -> Callable[[Callable], Callable]:
    """Make a method an action of the list and, from Django 6.1 on, of the page of one job."""
    if not ACTIONS_ARE_ON_PAGES:  # before Django 6.1
        return admin.action(permissions=permissions, description=many)
    location = [admin.ActionLocation.CHANGE_LIST, admin.ActionLocation.CHANGE_FORM]
    return admin.action(permissions=permissions, description=one, description_plural=many, location=location)


class VerbsAdmin(ReadOnlyAdmin):
    """Offers the verbs for jobs to people who have the permission for them."""

    actions = tuple(VERBS)

    @verb_action(permissions=["requeue"], one=_("Requeue this job"), many=_("Requeue selected %(verbose_name_plural)s"))
    def requeue(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._act(request, queryset, REQUEUE)

    @verb_action(permissions=["hold"], one=_("Hold this job"), many=_("Hold selected %(verbose_name_plural)s"))
    def hold(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._act(request, queryset, HOLD)

    @verb_action(permissions=["hold"], one=_("Unhold this job"), many=_("Unhold selected %(verbose_name_plural)s"))
    def unhold(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._act(request, queryset, UNHOLD)

    @verb_action(permissions=["cancel"], one=_("Cancel this job"), many=_("Cancel selected %(verbose_name_plural)s"))
    def cancel(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._act(request, queryset, CANCEL)

    @verb_action(
        permissions=["start"],
        one=_("Start this job now anyway"),
        many=_("Start selected %(verbose_name_plural)s now anyway"),
    )
    def start_anyway(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._act(request, queryset, START_ANYWAY)

    def has_start_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_own_permission(request, "start")

    @verb_action(permissions=["discard"], one=_("Discard this job"), many=_("Discard selected %(verbose_name_plural)s"))
    def discard(self, request: HttpRequest, queryset: JobQuerySet) -> HttpResponse | None:
        return self._act(request, queryset, DISCARD)

    def has_requeue_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_own_permission(request, "requeue")

    def has_hold_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_own_permission(request, "hold")

    def has_cancel_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_own_permission(request, "cancel")

    def has_discard_permission(self, request: HttpRequest, obj: Job | None = None) -> bool:
        return self._has_own_permission(request, "discard")

    def may(self, request: HttpRequest, verb: Words) -> bool:
        return getattr(self, f"has_{verb.permission}_permission")(request)

    # Where requests arrive

    def get_urls(self) -> list[URLPattern]:
        view = self.admin_site.admin_view(self.verb_view)
        return [
            path(f"<path:object_id>/{name}/", view, {"name": name}, name=self.url_name(name).removeprefix("admin:"))
            for name in VERBS
        ] + super().get_urls()

    def verb_view(self, request: HttpRequest, object_id: str, name: str) -> HttpResponse:
        """Do the verb *name* to one job, and go back to its page, which says what came of it."""
        if request.method != "POST":
            return HttpResponseNotAllowed(["POST"])
        verb = VERBS[name]
        if not (self.has_view_permission(request) and self.may(request, verb)):
            raise PermissionDenied
        job = self.get_object(request, unquote(object_id))
        if job is not None:
            self._change_one(request, job, verb)
        # Django says there if the job does not exist.
        return self._to_list_if_gone(request, verb, job) or HttpResponseRedirect(self._page_of(request, object_id))

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        self._refuse_forbidden_actions(request)
        return super().changelist_view(request, extra_context)

    def changeform_view(
        self,
        request: HttpRequest,
        object_id: str | None = None,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        self._refuse_forbidden_actions(request)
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
            possible = [verb for verb in VERBS.values() if obj.status in verb.from_statuses and self.may(request, verb)]
            if ACTIONS_ARE_ON_PAGES:
                _offer_only(context, [verb.name for verb in possible])
            else:
                context["verbs"] = [
                    {"label": verb.button, "url": self._page_of(request, str(obj.pk), verb.name)} for verb in possible
                ]
        return super().render_change_form(request, context, add, change, form_url, obj)

    def url_name(self, page: str) -> str:
        return f"admin:{self.opts.app_label}_{self.opts.model_name}_{page}"

    def _refuse_forbidden_actions(self, request: HttpRequest) -> None:
        # Django would ignore an action without permission, and show the page as if nothing were wrong.
        asked = {name for field in ACTION_FIELDS for name in request.POST.getlist(field)}
        if any(verb.name in asked and not self.may(request, verb) for verb in VERBS.values()):
            raise PermissionDenied

    def _has_own_permission(self, request: HttpRequest, name: str) -> bool:
        return request.user.has_perm(f"{self.opts.app_label}.{get_permission_codename(name, self.opts)}")

    # Doing it

    def _act(self, request: HttpRequest, queryset: JobQuerySet, verb: Words) -> HttpResponse | None:
        if request.resolver_match is not None and "object_id" in request.resolver_match.kwargs:
            for job in queryset:  # only the job of this page
                self._change_one(request, job, verb)
                return self._to_list_if_gone(request, verb, job)
        elif _must_be_confirmed(request):
            return self._confirmation(request, queryset, verb)
        else:
            parts = self._parts(request, queryset, verb) if _takes_all(request) else [queryset]
            log = partial(self._log_many, request, verb)
            try:
                outcomes = [getattr(part, verb.name)(log) for part in parts]
                self._report(request, verb, Changed(*map(sum, zip(*outcomes, strict=True))))
            except IntegrityError:
                self.message_user(request, REFERRED_TO, messages.ERROR)
        return None

    def _parts(self, request: HttpRequest, queryset: JobQuerySet, verb: Words) -> Sequence[models.QuerySet]:
        """Return the jobs that *verb* takes, the oldest first. There may be millions in other statuses."""
        return list(self._list(request).parts(queryset.filter(status__in=verb.from_statuses)))[::-1]

    def _change_one(self, request: HttpRequest, job: Job, verb: Words) -> None:
        values = {"id": job.pk, "job_key": job.job_key}
        try:
            with transaction.atomic(using=job._state.db):
                changed = getattr(job, verb.name)()
                if changed:
                    self.log_change(request, job, str(verb.history))
        except JobBusy:
            self.message_user(request, BUSY_ONE % values, messages.WARNING)
        except JobKeyHeld:
            self.message_user(request, KEY_HELD_ONE % values, messages.WARNING)
        except IntegrityError:
            self.message_user(request, REFERRED_TO, messages.ERROR)
        else:
            done_one = verb.running_one if changed.running else verb.done_one
            text, level = (done_one, messages.SUCCESS) if changed else (verb.left_one, messages.WARNING)
            self.message_user(request, text % values, level)

    def _report(self, request: HttpRequest, verb: Words, outcome: Changed) -> None:
        nothing_at_all = not any(outcome)
        if outcome.changed or nothing_at_all:
            level = messages.WARNING if nothing_at_all else messages.SUCCESS
            self.message_user(request, verb.done % {"count": outcome.changed}, level)
        if outcome.running:
            self.message_user(request, verb.running % {"count": outcome.running}, messages.SUCCESS)
        for text, count in ((BUSY, outcome.busy), (KEY_HELD, outcome.key_held), (verb.left, outcome.skipped)):
            if count:
                self.message_user(request, text % {"count": count}, messages.WARNING)

    def _log_many(self, request: HttpRequest, verb: Words, job_ids: Iterable[int]) -> None:
        log_many(request.user.pk, self.database, job_ids, str(verb.history))

    # Asking first

    def _confirmation(self, request: HttpRequest, queryset: models.QuerySet, verb: Words) -> HttpResponse:
        listed = self._list(request) if _takes_all(request) else None
        matching, changing = (
            listed.count(queryset, verb.from_statuses) if listed else count_in([queryset], verb.from_statuses)
        )
        context = {
            **self.page_context(request, verb.title),
            "verb": verb,
            "select_across": _takes_all(request),
            "selected": _selected(request)[:1] if _takes_all(request) else _selected(request),
            "matching": matching,
            "changing": changing,
            "conditions": listed.conditions() if listed else [],
            "list_url": request.get_full_path(),
        }
        return TemplateResponse(request, "admin/django_pgqueue/job/confirm.html", context)

    def _list(self, request: HttpRequest) -> JobChangeList:
        return cast(JobChangeList, self.get_changelist_instance(request))

    def _to_list_if_gone(self, request: HttpRequest, verb: Words, job: Job | None) -> HttpResponse | None:
        """Return to the list of jobs if *verb* has deleted *job*, which has no page any more."""
        if verb is not DISCARD or job is None or self.get_object(request, str(job.pk)) is not None:
            return None
        return HttpResponseRedirect(self._with_filters(request, self.url_name("changelist"), []))

    def _page_of(self, request: HttpRequest, object_id: str, page: str = "change") -> str:
        return self._with_filters(request, self.url_name(page), [object_id])

    def _with_filters(self, request: HttpRequest, name: str, args: list[str]) -> str:
        url = reverse(name, args=args, current_app=self.admin_site.name)
        return add_preserved_filters({"preserved_filters": self.get_preserved_filters(request), "opts": self.opts}, url)


def _offer_only(context: dict[str, Any], names: list[str]) -> None:
    """Offer on the page of a job only those verbs that are in *names*, because they take its status."""
    form = context.get("action_form")
    if form is None:
        return
    field = form.fields["action"]
    field.choices = [(name, label) for name, label in field.choices if name in names or name not in VERBS]
    if not any(name for name, _label in field.choices):
        context["action_form"] = None


def _must_be_confirmed(request: HttpRequest) -> bool:
    is_confirmed = request.POST.get("confirmed") == "yes"
    return not is_confirmed and (_takes_all(request) or len(_selected(request)) > UNCONFIRMED_JOBS)


def _takes_all(request: HttpRequest) -> bool:
    """Whether the action is for all jobs that match the filter, not only for the selected ones."""
    return forms.BooleanField(required=False).clean(request.POST.get("select_across"))


def _selected(request: HttpRequest) -> list[str]:
    return request.POST.getlist(ACTION_CHECKBOX_NAME)
