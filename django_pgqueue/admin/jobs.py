"""
The admin for jobs: the change list, the job page, the stack page and the dead letter page.

The view permission shows everything about a job. Jobs cannot be added or edited; they change only through the actions
in `admin.actions`.
"""

from typing import Any

from django.contrib import admin
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.views.main import PAGE_VAR, ChangeList
from django.core.exceptions import PermissionDenied
from django.core.paginator import Paginator
from django.db import connections, models
from django.db.models import Q
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed
from django.shortcuts import get_object_or_404
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from django_pgqueue.core.formatting import format_duration
from django_pgqueue.core.queues import worker_name_from_owner
from django_pgqueue.core.states import STATUS_TIME_FIELDS, Status
from django_pgqueue.exceptions import NoStack
from django_pgqueue.models import Job
from django_pgqueue.monitoring.wait_reasons import deferred_call

from . import dead_letters, job_detail, paused_queues, tracebacks
from .action_labels import DISCARD, REQUEUE
from .actions import JobActionsAdmin
from .changelist import EVERYWHERE_VAR, CappedPaginator, JobChangeList, access_for, is_id, pinned_job_ids
from .filters import ErrorFilter, FingerprintFilter, QueueFilter, StatusFilter, TaskFilter, TimeFilter

SHOWN_ERROR_CHARS = 80
RUNNING_COLUMNS = {"status_label": "running_time", "created": "worker"}  # replacements in the list of running jobs
KEY_PREFIX = "key:"  # forces a search by job key, for keys that look like IDs


@admin.register(Job)
class JobAdmin(JobActionsAdmin):
    list_display = (
        "id",
        "short_task",
        "status_label",
        "created",
        "attempts_used",
        "short_error",
        "queue_name",
        "priority",
    )
    list_display_links = ("id", "short_task")
    list_filter = (StatusFilter, TimeFilter, QueueFilter, TaskFilter, ErrorFilter, FingerprintFilter)
    ordering = ("-id",)
    paginator = CappedPaginator
    search_fields = ("=id", "=task_path", "=job_key")  # enables the search box; see get_search_results()
    search_help_text = _(
        "Search by job ID, full task path (shop.tasks.send_receipt) or job key. Prefix a numeric key with “key:”."
    )
    sortable_by = ()
    fieldsets = (
        (
            None,
            {
                "fields": (
                    ("status_label", "attempts_used", "claimed_by"),
                    "waits_for",
                    ("task_path", "job_key", "lane"),
                    "deferred_call",
                    ("queue_name", "priority", "backend"),
                    "last_error",
                )
            },
        ),
        (_("Arguments and result"), {"fields": ("shown_args", "shown_kwargs", "shown_return_value")}),
    )
    readonly_fields = (
        "status_label",
        "waits_for",
        "deferred_call",
        "attempts_used",
        "shown_args",
        "shown_kwargs",
        "shown_return_value",
    )

    def get_urls(self) -> list[URLPattern]:
        name = self.url_name("dead_letters").removeprefix("admin:")
        view = self.admin_site.admin_view(self.dead_letters_view)
        stack_view = self.admin_site.admin_view(self.stack_view)
        return [
            path("dead-letters/", view, name=name),
            path("<int:job_id>/stack/", stack_view, name=self.url_name("stack").removeprefix("admin:")),
            *super().get_urls(),
        ]

    # Change list

    def changelist_view(self, request: HttpRequest, extra_context: dict[str, Any] | None = None) -> HttpResponse:
        return super().changelist_view(
            request, {"pauses": paused_queues.active_pauses(self.database), **(extra_context or {})}
        )

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        return JobChangeList

    def get_list_display(self, request: HttpRequest) -> list[Any]:
        """Show only the timestamp that is relevant to the listed status, to save space."""
        if request.GET.get("status") == Status.RUNNING:
            return [RUNNING_COLUMNS.get(name, name) for name in self.list_display]
        time_column = STATUS_TIME_FIELDS.get(request.GET.get("status", ""), "created_at").removesuffix("_at")
        return [time_column if name == "created" else name for name in self.list_display]

    def get_paginator(self, request: HttpRequest, queryset: models.QuerySet, *args: Any, **kwargs: Any) -> Any:
        if queryset.model is not self.model:  # the job's history, which may not be stored in PostgreSQL
            return Paginator(queryset, *args, **kwargs)
        paginator: Any = super().get_paginator(request, queryset, *args, **kwargs)
        if not set(request.GET) - {PAGE_VAR, EVERYWHERE_VAR}:
            paginator.pinned_ids = pinned_job_ids(queryset)
        paginator.access = access_for(self.get_queryset(request), request.GET)
        return paginator

    def get_search_results(
        self, request: HttpRequest, queryset: models.QuerySet, search_term: str
    ) -> tuple[models.QuerySet, bool]:
        term = search_term.strip()
        if is_id(term):
            queryset = queryset.filter(pk=int(term))  # Django's "=id" casts to text and cannot use the index
        elif term.startswith(KEY_PREFIX):
            queryset = queryset.filter(job_key=term.removeprefix(KEY_PREFIX))
        elif term.startswith(job_detail.LANE_PREFIX):
            # The index on lane covers only these statuses.
            live = (Status.PENDING, Status.BLOCKED, Status.RUNNING)
            queryset = queryset.filter(lane=term.removeprefix(job_detail.LANE_PREFIX), status__in=live)
        elif term:
            queryset = queryset.filter(Q(task_path=term) | Q(job_key=term))
        return queryset, False

    def action_checkbox(self, obj: Job) -> SafeString:
        """Build the checkbox directly. Django renders three templates for it, a quarter of the cost of a row."""
        return format_html(
            '<input type="checkbox" name="{}" value="{}" class="action-select" aria-label="{}">',
            ACTION_CHECKBOX_NAME,
            obj.pk,
            gettext("Select %(job)s") % {"job": obj},
        )

    @admin.display(description=_("task"))
    def short_task(self, job: Job) -> SafeString:
        return format_html('<span title="{}">{}</span>', job.task_path, job.task_name)

    @admin.display(description=_("status"))
    def status_label(self, job: Job) -> SafeString:
        return format_html('<span class="pgqueue-state {}">{}</span>', job.status, Status(job.status).label)

    @admin.display(description=_("attempts"))
    def attempts_used(self, job: Job) -> str:
        return gettext("%(attempts)d of %(max_attempts)d") % {
            "attempts": job.attempts,
            "max_attempts": job.max_attempts,
        }

    @admin.display(description=_("available at"))
    def available(self, job: Job) -> str:
        return job_detail.datetime_html(job.available_at)

    @admin.display(description=_("created at"))
    def created(self, job: Job) -> str:
        return job_detail.datetime_html(job.created_at)

    @admin.display(description=_("claimed at"))
    def claimed(self, job: Job) -> str | None:
        return None if job.claimed_at is None else job_detail.datetime_html(job.claimed_at)

    @admin.display(description=_("running for"))
    def running_time(self, job: Any) -> str | None:
        return None if job.claimed_at is None else format_duration((job.read_at - job.claimed_at).total_seconds())

    @admin.display(description=_("worker"))
    def worker(self, job: Job) -> str | None:
        return job.claimed_by and worker_name_from_owner(job.claimed_by)

    @admin.display(description=_("finished at"))
    def finished(self, job: Job) -> str | None:
        return None if job.finished_at is None else job_detail.datetime_html(job.finished_at)

    @admin.display(description=_("last error"), empty_value="")
    def short_error(self, job: Job) -> str | None:
        error = None if job.status == Status.DONE else job.last_error  # from an earlier attempt if the job is done
        return f"{error[:SHOWN_ERROR_CHARS]}…" if error and len(error) > SHOWN_ERROR_CHARS else error

    # Job page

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
            attempts, are_all = job_detail.attempts(obj)
            context.update(
                timeline=job_detail.timeline(obj),
                attempts=attempts,
                attempts_are_all=are_all,
                newest_traceback=next((attempt for attempt in attempts if attempt.traceback), None),
            )
        return super().render_change_form(request, context, add, change, form_url, obj)

    def get_fieldsets(self, request: HttpRequest, obj: Any = None) -> Any:
        """Hide the wait reason unless the job is blocked, and the deferred call unless there is one."""
        fieldsets = super().get_fieldsets(request, obj)
        shown: dict[Any, Any] = {
            "waits_for": obj and obj.status == Status.BLOCKED,
            "deferred_call": obj and deferred_call(obj),
        }
        return [
            (title, {**options, "fields": tuple(name for name in options["fields"] if shown.get(name, True))})
            for title, options in fieldsets
        ]

    @admin.display(description=_("blocked because"))
    def waits_for(self, job: Job) -> SafeString:
        site = self.admin_site.name
        page_url = reverse(self.url_name("change"), args=[0], current_app=site)
        return job_detail.wait_reason_html(job, page_url, reverse(self.url_name("changelist"), current_app=site))

    @admin.display(description=_("deferred call"))
    def deferred_call(self, job: Job) -> str:
        return str(deferred_call(job) or "")

    @admin.display(description=_("positional arguments"))
    def shown_args(self, job: Job) -> SafeString:
        return job_detail.json_html(job.args)

    @admin.display(description=_("keyword arguments"))
    def shown_kwargs(self, job: Job) -> SafeString:
        return job_detail.json_html(job.kwargs)

    @admin.display(description=_("return value"))
    def shown_return_value(self, job: Job) -> str:
        return job_detail.json_html(job.return_value) if job.status == Status.DONE else self.get_empty_value_display()

    # Stack and dead letter pages

    def stack_view(self, request: HttpRequest, job_id: int) -> HttpResponse:
        """Show the stack of a running job. This is a separate page because the worker may take seconds to reply."""
        if request.method != "GET":
            return HttpResponseNotAllowed(["GET"])
        if not self.has_view_permission(request):
            raise PermissionDenied
        job = get_object_or_404(self.get_queryset(request), pk=job_id)
        context = {**self.page_context(request, gettext("Current stack of %(job)s") % {"job": job}), "job": job}
        try:
            context["stack"] = tracebacks.parts(job.stack())
        except NoStack as error:
            context["reason"] = error
        return TemplateResponse(request, "admin/django_pgqueue/job/stack.html", context)

    def dead_letters_view(self, request: HttpRequest) -> HttpResponse:
        if request.method not in ("GET", "HEAD"):
            return HttpResponseNotAllowed(["GET"])
        if not self.has_view_permission(request):
            raise PermissionDenied
        groups, scanned = dead_letters.groups(connections[self.database])
        context = {
            **self.page_context(request, gettext("Dead letters by cause")),
            "groups": groups[: dead_letters.SHOWN_GROUPS],
            "groups_are_all": len(groups) <= dead_letters.SHOWN_GROUPS,
            "scanned": scanned,
            "jobs_are_all": scanned < dead_letters.SCANNED_JOBS,
            "dead_letter_actions": [
                action for action in (REQUEUE, DISCARD) if self.has_action_permission(request, action)
            ],
        }
        return TemplateResponse(request, "admin/django_pgqueue/job/dead_letters.html", context)
