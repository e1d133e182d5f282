"""The read-only admin for workers."""

from datetime import timedelta
from typing import Any

from django.contrib import admin
from django.db import models
from django.db.models import Q
from django.http import HttpRequest
from django.utils.translation import gettext_lazy as _

from django_pgqueue.functions import ClockTimestamp
from django_pgqueue.models import Worker
from django_pgqueue.problems.scope import SILENT_AFTER_SECONDS

from . import job_detail
from .readonly import ReadOnlyAdmin


@admin.register(Worker)
class WorkerAdmin(ReadOnlyAdmin):
    list_display = ("name", "is_alive", "hostname", "queues", "concurrency", "started", "seen", "last_iteration")
    ordering = ("name",)
    fields = (
        "name",
        "is_alive",
        "hostname",
        "process_id",
        "backend",
        "queues",
        "concurrency",
        "started",
        "seen",
        "last_iteration",
    )
    readonly_fields = ("is_alive", "started", "seen", "last_iteration")

    def get_queryset(self, request: HttpRequest) -> models.QuerySet:
        alive = Q(seen_at__gt=ClockTimestamp() - timedelta(seconds=SILENT_AFTER_SECONDS))
        return super().get_queryset(request).annotate(is_alive=alive)

    @admin.display(description=_("alive"), boolean=True)
    def is_alive(self, worker: Any) -> bool:
        """Whether the worker sent a heartbeat recently, as in the health checks. Killed workers leave their row."""
        return worker.is_alive

    @admin.display(description=_("started at"), ordering="started_at")
    def started(self, worker: Worker) -> str:
        return job_detail.datetime_html(worker.started_at)

    @admin.display(description=_("last heartbeat at"), ordering="seen_at")
    def seen(self, worker: Worker) -> str:
        return job_detail.datetime_html(worker.seen_at)

    @admin.display(description=_("last loop iteration at"), ordering="turned_at")
    def last_iteration(self, worker: Worker) -> str | None:
        return None if worker.turned_at is None else job_detail.datetime_html(worker.turned_at)
