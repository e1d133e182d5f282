"""The stored form of `core.counters`: recent statistics, and running totals."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_pgqueue.core.jsonb import JsonbEncoder
from django_pgqueue.functions import ClockTimestamp

from .databases import QueueQuerySet


class Figures(models.Model):
    """
    About one minute of a worker's `core.counters.MinuteCounters`. `models.stats` sums these rows.

    The rows of all workers are later merged into one row per minute, quarter of an hour, or hour; *step* is that
    interval in seconds.
    """

    id = models.BigAutoField(_("id"), primary_key=True)
    at = models.DateTimeField(_("counted at"), db_default=ClockTimestamp())
    step = models.IntegerField(_("step"), db_default=0)
    tasks = models.JSONField(_("tasks"), encoder=JsonbEncoder)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_figures"
        verbose_name = _("worker statistics")
        verbose_name_plural = _("worker statistics")
        default_permissions = ("view",)
        indexes = [models.Index(fields=["at"], name="pgqueue_figures_at")]

    def __str__(self) -> str:
        return str(self.at)


class Totals(models.Model):
    """A single row with the sum of all `Figures` before *until*. See `db.monitoring.statistics`."""

    id = models.BigAutoField(_("id"), primary_key=True)
    until = models.DateTimeField(_("until"))
    tasks = models.JSONField(_("tasks"), encoder=JsonbEncoder)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_totals"
        verbose_name = _("totals")
        verbose_name_plural = _("totals")
        default_permissions = ("view",)

    def __str__(self) -> str:
        return str(self.until)
