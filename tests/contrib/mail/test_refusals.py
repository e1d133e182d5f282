"""Every recipient gets the message once, or is named in a dead letter. The message is stored only until then."""

import json
import threading

import pytest
from django.core import mail
from django.db import connections
from django.test.utils import override_settings
from django.urls import reverse

from django_pgqueue.models import JobAttempt
from django_pgqueue.testing import run_jobs
from tests.support.helpers import pid_of, run_sql, second_connection, sql, wait_for_waiter
from tests.support.servers.smtp import HANG

from .helpers import (
    ADA,
    APP,
    BOB,
    GONE,
    GREY,
    LINK,
    TOKEN,
    mail_jobs,
    mail_settings,
    readers,
    retry_now,
    statuses,
    stored_messages,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("with_and_without_pipelining")]


def send_and_run(*recipients, **options):
    mail.EmailMessage("Your code is 4711", LINK, to=recipients, **options).send()
    run_jobs()


def test_a_temporary_refusal_retries_only_that_recipient(smtp):
    send_and_run(ADA, f"Zoë <{GREY}>")
    assert (smtp.recipients, statuses()) == ([ADA], ["pending"])
    assert f"450 Greylisted (for {GREY})" in mail_jobs().get().last_error
    retry_now()
    del smtp.replies[GREY]

    retry_now()

    first, second = smtp.received
    assert smtp.asked == [ADA, GREY, GREY, GREY]
    assert (second.recipients, second.content) == ([GREY], first.content)
    assert (statuses(), stored_messages()) == (["done"], 0)


@pytest.mark.parametrize("others", [[], [ADA]])
def test_a_permanent_refusal_is_a_dead_letter_at_once_and_can_be_requeued(smtp, others):
    send_and_run(*others, f"Gone <{GONE}>")
    job = mail_jobs().get()
    assert (job.status, job.attempts) == ("failed", 1)
    assert f"550 No such user (for {GONE})" in job.last_error
    del smtp.replies[GONE]

    job.requeue()
    run_jobs()

    assert (smtp.recipients, statuses(), stored_messages()) == ([*others, GONE], ["done"], 0)


@pytest.mark.parametrize("others", [[], [ADA]])
def test_both_kinds_of_refusal_share_one_stored_message(smtp, others):
    send_and_run(*others, GREY, GONE)
    assert (statuses(), stored_messages(), smtp.asked) == (["pending", "failed"], 1, [*others, GREY, GONE])
    assert f"550 No such user (for {GONE})" in mail_jobs().last().last_error
    smtp.replies.clear()

    retry_now()
    assert stored_messages() == 1
    mail_jobs().requeue()
    run_jobs()

    assert (smtp.recipients, statuses(), stored_messages()) == ([*others, GREY, GONE], ["done", "done"], 0)
    assert len({each.content for each in smtp.received}) == 1


def test_a_recipient_who_is_always_greylisted_ends_in_a_dead_letter(smtp):
    send_and_run(ADA, GREY)

    for _ in range(9):
        retry_now()

    assert (statuses(), smtp.recipients, smtp.asked.count(GREY)) == (["failed"], [ADA], 10)


def test_an_address_that_is_listed_twice_is_still_retried(smtp):
    send_and_run(GREY, cc=[GREY])

    assert statuses() == ["pending"]


@pytest.mark.parametrize(
    ("step", "reply", "status"),
    [
        ("greeting", "554 Not now", "pending"),
        ("webmaster@localhost", "451 Try later", "pending"),
        ("webmaster@localhost", "553 Not your address", "failed"),
        (BOB, "421 Shutting down", "pending"),
        ("DATA", "451 Try later", "pending"),
        ("DATA", "554 No", "failed"),
        (".", "452 Disk full", "pending"),
        (".", "554 Spam", "failed"),
    ],
)
def test_if_the_whole_message_is_refused_all_recipients_remain(smtp, step, reply, status):
    smtp.replies[step] = reply
    send_and_run(ADA, BOB, "eve@example.com")
    assert (statuses(), smtp.received) == ([status], [])
    assert reply[4:] in mail_jobs().get().last_error
    smtp.replies.clear()

    mail_jobs().requeue()
    retry_now()

    assert smtp.recipients == [ADA, BOB, "eve@example.com"]


def test_a_server_that_hangs_up_after_a_refusal_loses_no_recipient(smtp):
    smtp.replies[BOB] = "421 Too many errors"
    send_and_run(ADA, GONE, BOB, "eve@example.com")
    del smtp.replies[BOB]

    retry_now()

    assert smtp.recipients == [ADA, BOB, "eve@example.com"]
    assert statuses() == ["done", "failed"]
    assert f"550 No such user (for {GONE})" in mail_jobs().last().last_error


def test_an_answer_with_any_bytes_is_recorded(smtp):
    smtp.replies[GONE] = "550-Unbekannter\0 Empfänger\r\n550 Sorry"

    send_and_run(GREY, GONE)

    assert r"550 Unbekannter Empf\xc3\xa4nger Sorry" in mail_jobs().last().last_error


@pytest.mark.parametrize("reply", ["451 Oops", HANG])
def test_a_failure_to_disconnect_does_not_repeat_the_message(smtp, monkeypatch, reply):
    monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", 0.3 if reply == HANG else 30)
    smtp.replies["QUIT"] = reply

    send_and_run(ADA)

    assert (smtp.recipients, statuses()) == ([ADA], ["done"])


@pytest.mark.parametrize("step", ["greeting", ADA])
def test_a_server_that_hangs_times_out_by_default(smtp, monkeypatch, step):
    monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", 0.05)
    smtp.replies[step] = HANG

    send_and_run(ADA)

    assert statuses() == ["pending"]
    assert "timed out" in mail_jobs().get().last_error


def test_the_projects_own_timeout_wins(smtp, monkeypatch):
    monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", "unused")
    smtp.replies["greeting"] = HANG

    with override_settings(**mail_settings(smtp.port, timeout=0.05)):
        send_and_run(ADA)

    assert "timed out" in mail_jobs().get().last_error


def test_a_backend_that_silently_sends_nothing_leaves_a_dead_letter(smtp, monkeypatch):
    monkeypatch.setattr("django.core.mail.backends.smtp.EmailBackend.send_messages", lambda self, messages: 0)

    send_and_run(ADA)

    assert (statuses(), stored_messages()) == (["failed"], 1)


def test_a_long_list_is_sent_in_one_attempt_in_the_parts_that_the_server_takes(smtp):
    smtp.max_recipients = 10

    send_and_run(*readers(120), GONE)

    assert (smtp.recipients, mail_jobs().get().attempts) == (readers(120), 1)
    assert mail_jobs().get().last_error.endswith(f"550 No such user (for {GONE})")


def test_a_server_that_hangs_up_between_the_parts_gets_the_rest_on_a_new_connection(smtp):
    smtp.max_recipients, smtp.max_messages = 2, 1

    send_and_run(*readers(5))

    assert (smtp.recipients, statuses()) == (readers(5), ["done"])


@pytest.mark.parametrize("temporary", [[], [GREY]], ids=["own job", "other job"])
def test_a_dead_letter_is_caused_by_the_servers_reply(smtp, temporary):
    smtp.replies[GONE] = "552 5.2.2 Quota exceeded"

    send_and_run(*temporary, GONE)

    traceback = JobAttempt.objects.get(job=mail_jobs().get(status="failed")).traceback
    assert "SMTPResponseException: (552, '5.2.2 Quota exceeded" in traceback


def test_the_admin_shows_the_recipients_and_never_the_message(smtp, admin):
    send_and_run(ADA, GREY, GONE)
    jobs = reverse("admin:django_pgqueue_job_changelist")

    pages = [admin.get(url).text for url in ("/admin/", jobs, *(f"{jobs}{job.pk}/change/" for job in mail_jobs()))]

    rows = [run_sql(f"SELECT to_jsonb(t)::text FROM django_pgqueue_{table} AS t") for table in ("job", "jobattempt")]
    assert GONE in pages[-1] and "django_pgqueue_mail" not in pages[0]
    assert [text for text in (*pages, json.dumps(rows)) if TOKEN in text or "code is 4711" in text] == []


def test_a_search_for_a_recipient_finds_the_job(smtp, pgqueue):
    mail.send_mail("Hello", "", None, [f"Ada <{ADA}>"])

    assert "send_email" in pgqueue("list", "--search", ADA)
    assert "send_email" in pgqueue("list", "--search", f"Ada Lee <{ADA}>")
    assert "send_email" not in pgqueue("list", "--search", BOB)


def test_the_message_is_deleted_with_the_last_job_that_needs_it(smtp):
    send_and_run(GREY, GONE)

    mail_jobs().discard()
    mail_jobs().cancel()
    assert stored_messages() == 1  # A cancelled job can be requeued.
    mail_jobs().prune(0, statuses=["cancelled"])

    assert stored_messages() == 0


def test_a_discard_deletes_only_its_own_message(smtp):
    send_and_run(GONE)
    send_and_run(GONE)

    mail_jobs().first().discard()

    assert stored_messages() == 1


@pytest.mark.django_db(transaction=True)
def test_two_jobs_that_are_deleted_at_once_leave_no_message(smtp):
    send_and_run(GREY, GONE)
    mail_jobs().cancel()
    first, second = mail_jobs()

    def discard():
        second.discard()
        connections.close_all()

    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "DELETE FROM django_pgqueue_jobattempt WHERE job_id = %s", [first.pk])
        sql(other, "DELETE FROM django_pgqueue_job WHERE id = %s", [first.pk])
        thread = threading.Thread(target=discard)
        thread.start()
        wait_for_waiter(pid_of(other))
        sql(other, "COMMIT")
        thread.join()

    assert (mail_jobs().count(), stored_messages()) == (0, 0)
