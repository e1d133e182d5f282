"""A job's page says who has its message."""

import re
from html import unescape

import pytest
from django.core import mail
from django.utils.html import strip_tags

from django_pgqueue.contrib.mail import mailer
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, page_of, text_of
from tests.support.helpers import run_sql
from tests.support.jobs import make_job

from .helpers import ADA, APP, BOB, GONE, GREY, mail_jobs, readers, retry_now, statuses

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("smtp")]

SENT = "The message was sent."


@pytest.fixture
def sentences(viewer):
    def sentences(job):
        summary = re.search(r'class="pgqueue-summary">(.*?)</span></p>', viewer.get(page_of(job)).text, re.DOTALL)[1]
        return re.findall(r"The message .*|Sent to .*?\.|This job .*", unescape(strip_tags(summary)))

    return sentences


def send(*recipients):
    mail.send_mail("Hello", "Hello", None, recipients)
    run_jobs()
    return mail_jobs().first()


def reached(count, *others):
    return [f"Sent to {count} recipients.", f"This job has not reached: {', '.join(others)}"]


@pytest.fixture
def cancelled_while_sending(monkeypatch):
    deliver = mailer.deliver

    def deliver_and_cancel(*arguments):
        replies = deliver(*arguments)
        mail_jobs().cancel()
        return replies

    monkeypatch.setattr(mailer, "deliver", deliver_and_cancel)


@pytest.mark.usefixtures("cancelled_while_sending")
@pytest.mark.parametrize("keeps_sent", [False, True])
def test_a_job_that_is_cancelled_too_late_says_so_and_is_done_after_a_requeue(
    smtp, settings, sentences, pgqueue, keeps_sent
):
    settings.PGQUEUE_MAIL = {"KEEP_SENT": keeps_sent}
    job = send(ADA)
    assert (job.status, sentences(job)) == ("cancelled", [SENT])
    assert SENT in pgqueue("show", str(job.pk))

    job.requeue()
    run_jobs()

    assert (statuses(), smtp.recipients, sentences(job)) == (["done"], [ADA], [])


@pytest.mark.usefixtures("cancelled_while_sending")
def test_so_does_one_that_has_reached_some_recipients(sentences):
    assert sentences(send(ADA, GREY)) == reached("1 of 2", GREY)


def test_a_message_that_nobody_has_is_not_called_sent(sentences):
    send(GONE)
    send(GREY)
    mail.send_mail("Hello", "Hello", None, [ADA])
    mail_jobs().last().cancel()

    assert (statuses(), list(map(sentences, mail_jobs()))) == (["failed", "pending", "cancelled"], [[]] * 3)


def test_nor_is_a_job_that_was_enqueued_without_a_message(sentences):
    job = make_job(task_path=f"{APP}.tasks.send_email")

    run_jobs()

    assert (statuses(), sentences(job)) == (["cancelled"], [])


def test_the_refused_address_comes_first_and_is_counted_until_it_is_reached(smtp, viewer, sentences):
    job = send(ADA, BOB, GONE)
    assert sentences(job) == reached("2 of 3", GONE)
    assert f"recipients=['{GONE}', '{ADA[:5]}" in unescape(text_of(viewer.get(LIST, {"q": GONE})))
    del smtp.replies[GONE]

    job.requeue()
    run_jobs()

    assert (statuses(), sentences(job)) == (["done"], [])


def test_the_count_covers_all_attempts_and_both_kinds_of_refusal(smtp, sentences):
    smtp.replies[BOB] = "450 Later"
    job = send(ADA, BOB, GONE, GREY)
    assert sentences(job) == reached("1 of 4", BOB, GREY, GONE)

    del smtp.replies[BOB]
    retry_now()
    assert sentences(job) == reached("2 of 4", GREY, GONE)

    del smtp.replies[GREY]
    retry_now()
    assert (statuses(), list(map(sentences, mail_jobs()))) == (["done", "failed"], [reached("3 of 4", GONE), []])


@pytest.mark.parametrize("temporary", [[], [GREY]])
def test_each_of_many_refused_addresses_is_named(smtp, sentences, temporary):
    smtp.replies |= {each: f"550 5.1.1 <{each}>: Recipient address rejected" for each in readers(60)}

    job = send(ADA, *temporary, *readers(60))

    assert sentences(job) == reached(f"1 of {61 + len(temporary)}", *temporary, *readers(60))


@pytest.mark.parametrize("metadata", [None, [], {"recipients": [], "_progress": {"total": "3", "handed_over": 1}}])
def test_other_metadata_is_ignored(sentences, metadata):
    job = send(ADA, GONE)

    Job.objects.update(metadata=metadata)

    assert sentences(job) == []


def test_a_role_that_may_read_only_jobs_still_sees_them(pgqueue):
    job = send(ADA, GONE)
    run_sql("""
        CREATE ROLE pgqueue_reads_jobs;
        GRANT SELECT ON ALL TABLES IN SCHEMA public TO pgqueue_reads_jobs;
        REVOKE SELECT ON django_pgqueue_mail_delivery FROM pgqueue_reads_jobs;
        SET LOCAL ROLE pgqueue_reads_jobs
    """)

    shown = pgqueue("show", str(job.pk))

    run_sql("RESET ROLE")
    assert "550 No such user" in shown and "Sent to" not in shown
