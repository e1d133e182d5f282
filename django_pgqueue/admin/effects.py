"""
The admin for effects, where an operator records the outcome of an external side effect that is in doubt.

The list shows only effects that are not confirmed; searching by key finds any effect. Recording an outcome releases the
jobs that were held for it.
"""

from datetime import timedelta
from typing import Any

from django import forms
from django.contrib import admin, messages
from django.db import connections, models, transaction
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext, pgettext
from django.utils.translation import gettext_lazy as _

from django_pgqueue.core import serialization
from django_pgqueue.core.states import Status
from django_pgqueue.db import effects
from django_pgqueue.functions import ClockTimestamp
from django_pgqueue.models import Job
from django_pgqueue.models.effects import Effect, EffectStatus

from .changelist import CappedPaginator
from .display import datetime_html, json_html
from .readonly import ReadOnlyAdmin

HAPPENED, NOT_HAPPENED = "happened", "not happened"
STYLES = {EffectStatus.HAPPENED: "done", EffectStatus.UNSTORED: "failed", EffectStatus.UNKNOWN: "held"}


class OutcomeForm(forms.ModelForm):
    """*seen* holds the effect's token at render time, so a stale form cannot overwrite a newer execution."""

    answer = forms.ChoiceField(
        label=_("Did the effect happen?"),
        widget=forms.RadioSelect,
        choices=[(HAPPENED, _("It happened")), (NOT_HAPPENED, _("It did not happen"))],
        help_text=_("Check the external system. If the effect did not happen, the next attempt performs it."),
    )
    seen = forms.CharField(widget=forms.HiddenInput)

    class Meta:
        model = Effect
        fields = ("result",)
        help_texts = {"result": _("If the effect happened, enter the return value of its function as JSON.")}

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.initial["seen"] = self.instance.token
        if self.instance.status == EffectStatus.UNSTORED:  # only its result is missing
            self.fields["answer"].choices = [(HAPPENED, _("It happened"))]  # type: ignore[attr-defined]
            self.initial["answer"] = HAPPENED

    def clean_result(self) -> Any:
        try:
            serialization.encode_result(self.cleaned_data["result"])
        except (TypeError, ValueError) as error:
            raise forms.ValidationError(str(error)) from error
        return self.cleaned_data["result"]


@admin.register(Effect)
class EffectAdmin(ReadOnlyAdmin):
    form = OutcomeForm
    list_display = ("key", "state", "job", "began", "error")
    ordering = ("-id",)
    paginator = CappedPaginator
    search_fields = ("=key",)  # enables the search box; see get_search_results()
    search_help_text = _("Search by the full key of an effect. By default, only unconfirmed effects are listed.")
    sortable_by = ()
    shown = (("state", "job"), ("began", "ended"), "error")
    readonly_fields = ("state", "job", "began", "ended", "error", "shown_result")

    def get_queryset(self, request: HttpRequest) -> models.QuerySet:
        running = Job.objects.using(self.database).filter(
            pk=models.OuterRef("job_id"), claim_version=models.OuterRef("claim_version"), status=Status.RUNNING
        )
        standalone = models.Q(
            job_id=None, began_at__gt=ClockTimestamp() - timedelta(seconds=effects.STANDALONE_TIMEOUT_SECONDS)
        )
        is_in_progress = models.Q(status=EffectStatus.BEGUN) & (models.Exists(running) | standalone)
        return super().get_queryset(request).annotate(is_in_progress=is_in_progress)

    def get_search_results(
        self, request: HttpRequest, queryset: models.QuerySet, search_term: str
    ) -> tuple[models.QuerySet, bool]:
        key = search_term.strip()
        return queryset.filter(key=key) if key else queryset.exclude(status=EffectStatus.HAPPENED), False

    # Permissions

    def has_view_permission(self, request: HttpRequest, obj: Effect | None = None) -> bool:
        return super().has_view_permission(request, obj) or self.has_answer_permission(request)

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        is_unresolved = obj is None or not (obj.status == EffectStatus.HAPPENED or obj.is_in_progress)
        return is_unresolved and self.has_answer_permission(request)

    def has_answer_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm("django_pgqueue.answer_effect")

    # Recording the outcome

    def get_fieldsets(self, request: HttpRequest, obj: Effect | None = None) -> Any:
        if self.has_change_permission(request, obj):
            return [(None, {"fields": self.shown}), (_("Outcome"), {"fields": ("answer", "result", "seen")})]
        return [(None, {"fields": (*self.shown, "shown_result")})]

    def save_model(self, request: HttpRequest, obj: Any, form: Any, change: bool) -> None:
        connection, seen = connections[self.database], form.cleaned_data["seen"]
        with transaction.atomic(using=self.database):
            if form.cleaned_data["answer"] == HAPPENED:
                obj.is_answered = effects.answer_happened(connection, obj.key, seen, form.cleaned_data["result"])
            else:
                obj.is_answered = effects.not_happened(connection, obj.key, seen)

    def log_change(self, request: HttpRequest, obj: Any, message: Any) -> Any:
        return super().log_change(request, obj, message) if obj.is_answered else None

    def construct_change_message(self, request: HttpRequest, form: Any, formsets: Any, add: bool = False) -> Any:
        return str(dict(form.fields["answer"].choices)[form.cleaned_data["answer"]])

    def response_change(self, request: HttpRequest, obj: Any) -> HttpResponse:
        if obj.is_answered:
            self.message_user(
                request,
                _("The outcome was recorded. Jobs that were held for this effect will resume."),
                messages.SUCCESS,
            )
        else:
            text = _(
                "The outcome was not recorded because the effect has restarted or finished in the meantime. Check it "
                "again."
            )
            self.message_user(request, text, messages.WARNING)
        return self.response_post_save_change(request, obj)

    # Display

    @admin.display(description=_("status"))
    def state(self, effect: Any) -> SafeString:
        if effect.is_in_progress:
            return _label("running", pgettext("effect status", "in progress"))
        status = EffectStatus.UNKNOWN if effect.status == EffectStatus.BEGUN else EffectStatus(effect.status)
        return _label(STYLES[status], status.label)

    @admin.display(description=_("job"))
    def job(self, effect: Effect) -> SafeString | None:
        if effect.job_id is None:
            return None
        url = reverse("admin:django_pgqueue_job_change", args=[effect.job_id], current_app=self.admin_site.name)
        return format_html('<a href="{}">{}</a>', url, gettext("job %(id)d") % {"id": effect.job_id})

    @admin.display(description=_("started at"))
    def began(self, effect: Effect) -> SafeString:
        return datetime_html(effect.began_at)

    @admin.display(description=_("ended at"))
    def ended(self, effect: Effect) -> SafeString | None:
        return None if effect.ended_at is None else datetime_html(effect.ended_at)

    @admin.display(description=_("result"))
    def shown_result(self, effect: Effect) -> SafeString:
        return json_html(effect.result)


def _label(style: str, text: Any) -> SafeString:
    return format_html('<span class="pgqueue-state {}">{}</span>', style, text)
