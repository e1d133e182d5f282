"""The shared state of quotas. `db.quotas` writes these rows and explains them."""

from django.db import models
from django.utils.translation import gettext_lazy as _

from django_pgqueue.core.bounds import MAX_JOB_KEY_LENGTH

from .databases import QueueQuerySet


class QuotaState(models.Model):
    """The reservations and the pause of the `Quota` with this name. A missing row is an idle quota."""

    id = models.BigAutoField(_("id"), primary_key=True)
    name = models.CharField(_("name"), max_length=MAX_JOB_KEY_LENGTH)
    units = models.BigIntegerField(_("units per period"))  # the rate of the last call
    period_seconds = models.FloatField(_("period in seconds"))
    booked_until = models.DateTimeField(_("booked until"))  # when the last reservation starts
    free_at = models.DateTimeField(_("free at"))  # when all reserved units have been spent
    snoozed_until = models.DateTimeField(_("jobs snoozed until"), null=True, blank=True)
    paused_until = models.DateTimeField(_("paused until"), null=True, blank=True)
    paused_seconds = models.FloatField(_("seconds paused"), db_default=0)  # in total

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_quotastate"
        verbose_name = _("quota")
        verbose_name_plural = _("quotas")
        default_permissions = ("view",)
        # Only the name is indexed, so that a reservation writes no index entry.
        constraints = [models.UniqueConstraint(fields=["name"], name="pgqueue_quota_name")]

    def __str__(self) -> str:
        return self.name
