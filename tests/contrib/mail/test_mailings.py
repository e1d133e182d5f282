"""A mailing lets other mail go first, and no other mail is mistaken for one."""

import pytest
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.core import mail
from django.core.management import BaseCommand, call_command
from django.core.signals import request_started

from django_pgqueue.contrib.mail import mailings
from django_pgqueue.execution.current import Origin
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import mail_tasks

from .helpers import ADA, APP, mail_jobs, priorities, queued, readers, send_mass_mail

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("smtp")]

MAILING = [10] * 20 + [0] * 2


def send_in_a_loop():
    for address in readers(22):
        mail.send_mail("News", "Hello", None, [address])


def send_reset():
    mail.send_mail("Reset", "Hello", None, [ADA])


def test_a_tasks_mail_goes_ahead_of_a_mailing(smtp):
    mail_tasks.send_each.enqueue(*readers(30))
    mail_tasks.send.enqueue(ADA)

    run_jobs(raise_errors=True)

    assert smtp.recipients == [ADA, *readers(30)]


@pytest.mark.parametrize(("number", "priority"), [(20, 10), (21, 0)])
def test_one_large_call_is_a_mailing_anywhere(number, priority):
    send_mass_mail(readers(number))

    assert priorities() == [priority] * number


def test_a_loop_in_a_request_is_a_mailing_and_the_next_request_starts_anew(client):
    client.get("/admin/")
    send_in_a_loop()
    client.get("/admin/")
    send_reset()

    assert priorities() == [*MAILING, 10]


@pytest.mark.django_db(transaction=True)
def test_each_request_under_asgi_is_a_sender():
    async def handle(view):
        async with ThreadSensitiveContext():  # as in ASGIHandler
            await request_started.asend(None)
            await sync_to_async(view)()

    for view in (send_in_a_loop, send_reset):
        async_to_sync(handle)(view)

    assert priorities() == [*MAILING, 10]


def test_a_loop_in_a_command_is_a_mailing_but_its_other_mail_is_not():
    class Command(BaseCommand):
        def handle(self, **options):
            send_in_a_loop()
            send_reset()

    call_command(Command())

    assert priorities() == [*MAILING, 10]


def test_senders_that_cannot_be_told_apart_keep_their_priority():
    send_in_a_loop()
    send_mass_mail(readers(21))
    send_reset()

    assert priorities() == [10] * 22 + [0] * 21 + [10]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("task", [mail_tasks.send, mail_tasks.send_on_commit, mail_tasks.send_from_the_event_loop])
def test_each_job_is_a_sender(task):
    task.enqueue_many([[address] for address in readers(22)])

    run_jobs(raise_errors=True)

    assert priorities() == [9] * 22


def test_receipts_go_ahead_of_a_backlog():
    mail_tasks.send.enqueue_many([[address] for address in readers(22)])
    backlog = mail_tasks.send_nothing.enqueue()

    run_jobs(raise_errors=True)

    assert mail_jobs().filter(finished_at__lte=Job.objects.get(pk=backlog.job_id).finished_at).count() == 22


@pytest.mark.mailers
@pytest.mark.parametrize(("priority", "limit"), [(0, 20), (10, None)])
def test_an_alias_keeps_its_priority_whoever_sends_however_much(settings, priority, limit):
    settings.MAILERS = settings.MAILERS | {"default": queued(priority=priority)}
    send_reset()
    mail_tasks.send_each.enqueue(*readers(21))
    mail_tasks.send.using(priority=50).enqueue(ADA)

    run_jobs(raise_errors=True)

    assert [(job.priority, job.lane_limit) for job in mail_jobs()] == [(priority, limit)] * 23


def test_a_loop_in_a_job_is_a_mailing_and_the_next_job_starts_anew():
    mail_tasks.send_in_a_loop.enqueue_many([[22], [1]])

    run_jobs(raise_errors=True)

    assert priorities() == [9] * 20 + [0] * 2 + [9]


@pytest.mark.parametrize(("priority", "of_mail"), [(1, 10), (100, 100)])
def test_an_urgent_tasks_mail_stays_urgent(priority, of_mail):
    mail_tasks.send_in_a_loop.using(priority=priority).enqueue(22)

    run_jobs(raise_errors=True)

    assert priorities() == [of_mail] * 22


def test_messages_count_for_a_minute(client, monkeypatch):
    client.get("/admin/")
    send_in_a_loop()
    monkeypatch.setattr(f"{APP}.mailings.MAILING_SECONDS", 0)

    send_reset()

    assert priorities() == [*MAILING, 10]


def test_only_a_mailing_has_a_limit():
    send_mass_mail(readers(21))
    send_reset()

    assert [job.lane_limit for job in mail_jobs()] == [20] * 21 + [None]


@pytest.mark.parametrize(("usual", "of_job", "of_mailing"), [(50, 49, 0), (1, 1, 0), (0, 0, -1), (-5, -5, -6)])
def test_only_the_setting_puts_mail_behind_ordinary_jobs(monkeypatch, usual, of_job, of_mailing):
    monkeypatch.setattr("django_pgqueue.sources.current_origin", lambda: Origin(1, "shop.tasks.send", 0, None))

    assert [mailings.choose_priority(number, usual) for number in (1, 21)] == [of_job, of_mailing]
