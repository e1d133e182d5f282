from django.conf import settings
from django.core.mail import send_mail
from django.db import transaction
from django.dispatch import receiver

from django_pgqueue.compat import task_finished


@receiver(task_finished)
def alert(sender, task_result, **kwargs):
    if task_result.status == "FAILED":
        with transaction.atomic():
            send_mail("A job has failed", "", None, settings.ALERTS)
