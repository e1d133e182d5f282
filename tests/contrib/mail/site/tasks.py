import threading

from django.conf import settings
from django.core.mail import send_mail
from django.db import transaction
from django.dispatch import receiver
from django.tasks.signals import task_finished


@receiver(task_finished)
def alert(sender, task_result, **kwargs):
    if task_result.status != "FAILED":
        return
    if getattr(settings, "ALERTS_USE_A_THREAD", False):
        thread = threading.Thread(target=send_alert)
        thread.start()
        thread.join()
    else:
        send_alert()


def send_alert():
    with transaction.atomic():
        send_mail("A job has failed", "", None, settings.ALERTS)
