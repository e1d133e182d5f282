"""*Run again* sends a message, or says that it can't."""

import pytest
from django.core import mail
from django.urls import reverse

from django_pgqueue.contrib.mail import mailer
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import mail_tasks

from .helpers import ADA, BOB, GONE, GREY, mail_jobs, retry_now, statuses, stored_messages

pytestmark = pytest.mark.django_db


@pytest.fixture
def keep_sent(smtp, settings):
    settings.PGQUEUE_MAIL = {"KEEP_SENT": True}


def send_and_run(recipient):
    mail.send_mail("Invoice 17", "Hello", None, [recipient])
    run_jobs(raise_errors=True)


def page_of(admin, job):
    return admin.get(reverse("admin:django_pgqueue_job_change", args=[job.pk])).text


def test_a_message_that_was_not_kept_is_skipped_and_other_jobs_are_not(smtp, admin, pgqueue):
    other = mail_tasks.send_nothing.enqueue()
    send_and_run(ADA)

    answer = pgqueue("run-again", str(other.job_id), str(mail_jobs().get().pk), code=1)

    assert "1 repeated" in answer and "no longer stored" in answer
    assert (statuses(), Job.objects.filter(status="pending").count()) == (["done"], 1)
    assert "Run again" not in page_of(admin, mail_jobs().get())


def test_a_kept_message_is_sent_with_a_new_id(smtp, keep_sent, admin):
    send_and_run(ADA)
    send_and_run(BOB)
    page = page_of(admin, mail_jobs().first())

    mail_jobs().run_again()
    run_jobs(raise_errors=True)

    ids = [each.message["Message-ID"].strip() for each in smtp.received]
    assert (smtp.recipients, len(set(ids))) == ([ADA, BOB, ADA, BOB], 4)
    assert [job.metadata["message_id"] for job in mail_jobs()] == ids
    assert "Run again" in page and "Invoice 17" in page


def test_a_job_that_is_cancelled_while_the_server_confirms_is_not_sent_again_by_a_requeue(smtp, keep_sent, monkeypatch):
    deliver = mailer.deliver

    def deliver_and_cancel(*arguments):
        replies = deliver(*arguments)
        mail_jobs().cancel()
        return replies

    mail.send_mail("Invoice 17", "Hello", None, [ADA])
    with monkeypatch.context() as patch:
        patch.setattr(mailer, "deliver", deliver_and_cancel)
        run_jobs()

    mail_jobs().filter(status="cancelled").requeue()
    run_jobs(raise_errors=True)

    assert (smtp.recipients, statuses(), mail_jobs().get().claim_version > 1) == ([ADA], ["done"], True)
    mail_jobs().run_again()
    run_jobs(raise_errors=True)
    assert smtp.recipients == [ADA, ADA]


def test_the_copy_of_a_partly_refused_message_goes_to_everyone_and_names_no_refusal(smtp, keep_sent):
    mail.send_mail("Invoice 17", "Hello", None, [ADA, GREY, GONE])
    run_jobs()
    smtp.replies.clear()
    retry_now()

    copy = mail_jobs().get(status="done").run_again()
    run_jobs(raise_errors=True)

    assert smtp.received[-1].recipients == [ADA, GREY, GONE]
    assert mail_jobs().get(pk=copy.pk).metadata.keys() == {"recipients", "message_id", "subject"}


def test_the_copy_is_sent_although_the_original_is_pruned_first(smtp, keep_sent):
    send_and_run(ADA)

    mail_jobs().run_again()
    mail_jobs().prune(0, statuses=["done"])
    run_jobs(raise_errors=True)

    assert (smtp.recipients, statuses()) == ([ADA, ADA], ["done"])
    mail_jobs().prune(0, statuses=["done"])
    assert stored_messages() == 0
