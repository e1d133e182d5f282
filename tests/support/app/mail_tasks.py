"""Tasks that send email."""

import threading
from concurrent.futures import ThreadPoolExecutor

from django.core import mail
from django.db import connection, transaction
from django.tasks.signals import task_enqueued

from django_pgqueue import once, task
from django_pgqueue.contrib.mail import EmailBackend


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


@task(max_attempts=1)
def send_in_a_loop(number):
    for index in range(number):
        mail.send_mail("News", "Hello", None, [f"reader{index}@example.com"])


@task(max_attempts=1)
def send_from_threads(*recipients):
    """Send to all *recipients* at the same time, and return the number of database sessions that this took."""
    barrier, sessions = threading.Barrier(len(recipients)), set()

    def note_session(**signal):
        sessions.add(connection.connection.info.backend_pid)

    def send_to(recipient):
        barrier.wait()
        mail.send_mail("News", "Hello", None, [recipient])

    task_enqueued.connect(note_session)
    with ThreadPoolExecutor(len(recipients)) as threads:
        list(threads.map(send_to, recipients))
    return len(sessions)


@task(atomic=True)
def send_on_commit(recipient):
    transaction.on_commit(lambda: mail.send_mail("News", "Hello", None, [recipient]))


@task(atomic=True, max_attempts=1)
def send_once_atomically(recipient):
    once(recipient, EmailBackend(fail_silently=True).send_messages, [mail.EmailMessage(to=[recipient])])


@task(max_attempts=1)
def alert(recipient, through=0):
    """Mail *recipient* from the last of a chain of jobs."""
    if through:
        alert.enqueue(recipient, through - 1)
    else:
        mail.send_mail("A job has failed", "", None, [recipient])


@task
def send_nothing():
    pass
