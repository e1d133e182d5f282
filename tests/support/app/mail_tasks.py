"""Tasks that send email."""

from django.core import mail
from django.db import transaction

from django_pgqueue import task


@task(max_attempts=1)
def send(*recipients, **options):
    return mail.send_mail("News", "Hello", None, recipients, **options)


@task
def send_each(*recipients):
    return mail.send_mass_mail([("News", "Hello", None, [each]) for each in recipients])


@task(atomic=True, max_attempts=1)
def send_atomically(recipient, fails=False):
    mail.send_mail("News", "Hello", None, [recipient])
    if fails:
        raise RuntimeError("after sending")


@task
def send_and_roll_back(recipient):
    with transaction.atomic():
        mail.send_mail("News", "Hello", None, [recipient])
        transaction.set_rollback(True)


@task
async def send_from_the_event_loop(*recipients):
    return mail.send_mail("News", "Hello", None, recipients)
