from django.db import models
from django.db.models.functions import Now


class Revocation(models.Model):
    """
    A request to discard a Celery task that isn't waiting in the queue yet, such as a retry or a later step of a chain.

    It applies to the task whose id is *value*, or with a *stamp*, to all tasks that have that value for it.
    """

    stamp = models.TextField(blank=True)
    value = models.TextField(db_index=True)
    revoked_at = models.DateTimeField(db_default=Now(), db_index=True)

    class Meta:
        app_label = "django_pgqueue_celery"  # if the app is not installed, Django would choose the enclosing one
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.stamp or 'id'}={self.value}"
