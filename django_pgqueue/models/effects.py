"""The record of external effects. `once` writes these rows, and `db.effects` describes their states."""

from django.db import models
from django.db.models import Q
from django.utils.translation import gettext_lazy as _
from django.utils.translation import pgettext_lazy

from django_pgqueue.core.conf import MAX_JOB_KEY_LENGTH
from django_pgqueue.functions import ClockTimestamp

from .databases import QueueQuerySet


class EffectStatus(models.TextChoices):
    """What is known about an effect. A ``begun`` effect that is no longer in progress also counts as unknown."""

    BEGUN = "begun", pgettext_lazy("effect status", "started")
    UNKNOWN = "unknown", pgettext_lazy("effect status", "unknown")
    HAPPENED = "happened", pgettext_lazy("effect status", "happened")
    UNSTORED = "unstored", pgettext_lazy("effect status", "happened, result not stored")


class Effect(models.Model):
    """An action outside the database, such as a payment, that `once` performs at most once."""

    id = models.BigAutoField(_("id"), primary_key=True)
    key = models.CharField(_("key"), max_length=MAX_JOB_KEY_LENGTH)
    status = models.CharField(_("status"), max_length=16, choices=EffectStatus)
    token = models.CharField(_("token"), max_length=32)  # regenerated each time the effect begins
    # No foreign key, because the effect outlives its job.
    job_id = models.BigIntegerField(_("job"), null=True, blank=True)
    claim_version = models.BigIntegerField(_("claim version"), null=True, blank=True)
    result = models.JSONField(_("result"), null=True, blank=True)
    error = models.TextField(_("error"), blank=True)
    held_jobs = models.JSONField(_("held jobs"), default=list)  # ids of the jobs that wait for an operator
    began_at = models.DateTimeField(_("started at"), db_default=ClockTimestamp())
    ended_at = models.DateTimeField(_("ended at"), null=True, blank=True)

    objects = QueueQuerySet.as_manager()

    class Meta:
        db_table = "django_pgqueue_effect"
        verbose_name = _("effect")
        verbose_name_plural = _("effects")
        default_permissions = ("view",)
        permissions = [("answer_effect", "Can say whether effect happened")]
        constraints = [models.UniqueConstraint(fields=["key"], name="pgqueue_effect_key")]
        indexes = [
            models.Index(fields=["id"], name="pgqueue_effect_open", condition=~Q(status=EffectStatus.HAPPENED)),
        ]

    def __str__(self) -> str:
        return self.key
