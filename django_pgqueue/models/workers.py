"""The workers that are running, as they last reported themselves."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_pgqueue.functions import ClockTimestamp

from .managers import QueueQuerySet


class Worker(models.Model):
    """The latest heartbeat of a worker, for operators and monitoring. No job depends on these rows."""

    id = models.BigAutoField(_("id"), primary_key=True)
    name = models.CharField(_("name"), max_length=255)
    hostname = models.CharField(_("host"), max_length=255)
    process_id = models.IntegerField(_("process id"))
    # NULL for workers of earlier releases, which did not report it.
    backend = models.CharField(_("backend"), max_length=128, null=True, blank=True)  # noqa: DJ001
    queues = models.TextField(_("queues"))
    serves = models.JSONField(_("served queues"), null=True, blank=True)
    concurrency = models.IntegerField(
        _("concurrency"), help_text=_("How many jobs the worker can run at the same time.")
    )
    # The most connections that the worker and its tasks may open. NULL for earlier releases.
    max_connections = models.IntegerField(_("max connections"), null=True, blank=True)
    started_at = models.DateTimeField(_("started at"), db_default=ClockTimestamp())
    seen_at = models.DateTimeField(_("last seen at"), db_default=ClockTimestamp())
    turned_at = models.DateTimeField(
        _("last loop iteration at"),
        null=True,
        blank=True,
        help_text=_("When the worker's slowest control loop last completed its database work."),
    )
    # Maps the id of each job that the database refuses to write to the reason, or NULL. See `worker.quarantine`.
    refused = models.JSONField(_("refused jobs"), null=True, blank=True)
    # The reply to a stack request, until the requester has read it. See `db.stacks`.
    stack = models.JSONField(_("stack"), null=True, blank=True)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_worker"
        verbose_name = _("worker")
        verbose_name_plural = _("workers")
        default_permissions = ("view",)
        constraints = [models.UniqueConstraint(fields=["name"], name="pgqueue_worker_name")]

    def __str__(self) -> str:
        return self.name
