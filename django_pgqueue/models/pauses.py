"""Paused queues, whether by an operator or by an outage."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_pgqueue.core.conf import MAX_QUEUE_NAME_LENGTH
from django_pgqueue.functions import ClockTimestamp

from .databases import QueueQuerySet


class Pause(models.Model):
    """One request to pause a queue. The queue starts no jobs until all of its pauses are resumed or have expired."""

    id = models.BigAutoField(_("id"), primary_key=True)
    backend = models.CharField(_("backend"), max_length=128)
    queue_name = models.CharField(_("queue"), max_length=MAX_QUEUE_NAME_LENGTH)
    paused_by = models.CharField(_("paused by"), max_length=255)
    note = models.TextField(_("note"), blank=True)
    paused_at = models.DateTimeField(_("paused at"), db_default=ClockTimestamp())
    until = models.DateTimeField(_("until"), null=True, blank=True)
    # The names of the workers that have acknowledged the pause. Workers of earlier releases never do.
    heeded_by = models.JSONField(_("acknowledged by"), default=list)
    # NULL unless the pause is an outage; see `db.paused_queues`.
    probe_at = models.DateTimeField(_("next probe at"), null=True, blank=True)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_pause"
        verbose_name = _("paused queue")
        verbose_name_plural = _("paused queues")
        default_permissions = ("view",)
        permissions = [("pause_queue", "Can pause and resume queue")]
        constraints = [
            models.UniqueConstraint(fields=["backend", "queue_name", "paused_by"], name="pgqueue_pause_by"),
        ]

    def __str__(self) -> str:
        return self.queue_name
