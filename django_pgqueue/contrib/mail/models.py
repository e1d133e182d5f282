"""
The stored messages, which the admin never shows.

Jobs are deleted with SQL, so the database cleans up after them: a foreign key deletes a job's `Delivery`, and a
trigger deletes a `Message` with its last delivery. The first migration has both.
"""

from django.db import models


class Message(models.Model):
    """An email, in the format of `serialization`."""

    data = models.TextField()

    class Meta:
        app_label = "django_pgqueue_mail"  # if the app is not installed, Django would choose the enclosing one
        default_permissions = ()

    def __str__(self) -> str:
        return f"Message {self.pk}"


class Delivery(models.Model):
    """
    What one job has left to send. Unlike arguments, this can't be edited to redirect a message.

    *recipients* is ``None`` for all of the message's. A *refusal* is the server's answer to another job, which this job
    has yet to report, or `deliveries.ALREADY_SENT`.
    """

    job_id = models.BigIntegerField(primary_key=True)
    message = models.ForeignKey(Message, models.DO_NOTHING, db_index=False, related_name="+")
    recipients = models.JSONField(null=True)
    refusal = models.TextField(blank=True)

    class Meta:
        app_label = "django_pgqueue_mail"
        default_permissions = ()
        indexes = [models.Index(fields=["message"], name="pgqueue_mail_delivery_message")]

    def __str__(self) -> str:
        return f"Delivery of job {self.job_id}"
