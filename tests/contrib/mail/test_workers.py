"""The app on real workers."""

import signal
import threading
from collections import Counter

import pytest
from django.core import mail

from django_pgqueue.models import Job, JobAttempt
from tests.support.app import mail_tasks
from tests.support.helpers import wait_until
from tests.support.servers.smtp import HANG, Session, smtp_server
from tests.support.workers.processes import expire_leases, wait_for_status

from .helpers import (
    ADA,
    BOB,
    GONE,
    GREY,
    mail_jobs,
    mail_settings,
    queued,
    readers,
    send_mass_mail,
    statuses,
    stored_messages,
)

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.versions]


def test_a_message_survives_a_worker_that_is_killed_while_it_sends(start, smtp):
    smtp.replies["."] = HANG
    message = mail.EmailMessage("Grüße", "Hello", to=[ADA])
    message.attach("large.bin", content := bytes(range(256)) * 5_000)  # larger than a job's arguments may be
    message.send()
    worker = start()
    wait_until(lambda: smtp.received)

    worker.kill_all()
    del smtp.replies["."]
    expire_leases()
    start()

    wait_until(lambda: statuses() == ["done"])
    first, second = (each.message for each in smtp.received)
    assert (second["Message-ID"], second["Date"]) == (first["Message-ID"], first["Date"])
    assert ([each.get_content() for each in second.iter_attachments()], stored_messages()) == ([content], 0)


def test_a_task_queues_its_mail(start, smtp):
    mail_tasks.send.enqueue(GREY)
    mail_tasks.send_from_the_event_loop.enqueue(ADA, GONE)
    mail_tasks.send_atomically.enqueue(BOB)
    mail_tasks.send_atomically.enqueue("rolled-back@example.com", fails=True)

    assert start("--burst").wait() == 0

    assert [job.status for job in Job.objects.order_by("pk")[:4]] == ["done", "done", "done", "failed"]
    assert (sorted(smtp.recipients), sorted(statuses())) == ([ADA, BOB], ["done", "failed", "failed"])
    assert (smtp.asked.count(GONE), smtp.asked.count(GREY)) == (1, 10)


def test_a_tasks_threads_share_database_sessions_for_their_mail(start, smtp):
    result = mail_tasks.send_from_threads.enqueue(*readers(30))

    assert start("--burst").wait() == 0

    result.refresh()
    assert 1 <= result.return_value < 10
    assert sorted(smtp.recipients) == sorted(readers(30))


@pytest.mark.parametrize("others", [[], [BOB]], ids=["refused", "partly refused"])
def test_reports_about_undeliverable_mail_cause_no_more_mail(start, smtp, others):
    refused = ["admin@example.com", "alerts@example.com"]
    smtp.replies |= dict.fromkeys(refused, "550 No such user")
    mail.send_mail("Hello", "Hello", None, [GONE])

    worker = start(ADMINS=[refused[0], *others], ALERTS=[refused[1], *others])
    wait_until(lambda: set(refused) <= set(smtp.asked), "both reports")
    assert worker.stop() == 0

    assert (Job.objects.count(), mail_jobs().get().status, smtp.asked.count(refused[1])) == (1, "failed", 1)


@pytest.mark.parametrize("refused", [GONE, GREY], ids=["at once", "in the last attempt"])
def test_alerts_from_a_thread_are_no_endless_series(start, smtp, refused):
    mail_tasks.send_atomically.enqueue(ADA, fails=True)

    worker = start(ALERTS=[refused, BOB], ALERTS_USE_A_THREAD=True)
    wait_until(lambda: len(smtp.received) > 1)
    assert worker.stop() == 0

    assert (statuses(), smtp.recipients) == (["failed"], [BOB, BOB])  # about the task, and about the first alert


@pytest.mark.parametrize("concurrency", [1, 4])
def test_other_jobs_run_while_the_server_is_silent(start, smtp, pgqueue, concurrency):
    smtp.replies["greeting"] = HANG
    send_mass_mail(readers(20))
    ordinary = mail_tasks.send_nothing.enqueue()

    worker = start(f"--concurrency={concurrency}", **mail_settings(smtp.port, timeout=2))
    wait_for_status(ordinary.job_id, "done")

    assert mail_jobs().filter(attempts=0, snoozes__gt=0).count() >= 20 - 2 * concurrency
    worker.wait_for_log("The mail server isn't answering")
    assert "The mail server isn't answering." in pgqueue("show", str(mail_jobs().filter(snoozes__gt=0).last().pk))
    del smtp.replies["greeting"]
    wait_until(lambda: (mail_jobs().run_now(), statuses() == ["done"] * 20)[1])
    assert sorted(smtp.recipients) == sorted(readers(20))


def test_other_jobs_run_and_no_message_is_repeated_while_the_server_withholds_confirmations(start, smtp):
    smtp.confirming.clear()
    send_mass_mail(readers(20))
    ordinary = mail_tasks.send_nothing.enqueue()

    start("--concurrency=4", **mail_settings(smtp.port, timeout=2) | {"PGQUEUE_MAIL": {"MAX_RUNNING": 3}})
    wait_for_status(ordinary.job_id, "done")

    wait_until(lambda: len(smtp.received) == 3)
    assert statuses().count("done") == 0
    smtp.confirming.set()
    wait_until(lambda: (mail_jobs().run_now(), statuses() == ["done"] * 20)[1])
    assert sorted(smtp.recipients) == sorted(readers(20))
    assert {job.attempts for job in mail_jobs()} == {1}


@pytest.mark.parametrize(("pipelining", "step"), [(False, ADA), (True, "DATA")])
def test_a_timeout_interrupts_the_wait_for_any_reply_and_spares_other_jobs(start, smtp, monkeypatch, pipelining, step):
    smtp.pipelining = pipelining
    answer, has_hung_up = Session.answer, threading.Event()

    def never_answer_for_ada(session, command, address):
        if step in (command, address) and ADA in (address, *session.accepted):
            session.rfile.read()
            has_hung_up.set()
        return answer(session, command, address)

    monkeypatch.setattr(Session, "answer", never_answer_for_ada)
    smtp.confirming.clear()
    send_mass_mail([ADA, BOB])
    mail_jobs().filter(metadata__recipients=[ADA]).update(timeout=3, max_attempts=1)

    start("--concurrency=2", "--grace=10", **mail_settings(smtp.port, timeout=600))
    wait_until(has_hung_up.is_set, patience=120)
    smtp.confirming.set()

    wait_until(lambda: statuses() == ["failed", "done"])
    assert (smtp.recipients, JobAttempt.objects.get().outcome) == ([BOB], "timeout")


def test_all_slots_wait_for_confirmations(start, smtp):
    smtp.confirming.clear()
    send_mass_mail(readers(4))

    start("--concurrency=4")

    wait_until(lambda: len(smtp.received) == 4)
    assert statuses() == ["running"] * 4
    smtp.confirming.set()


def test_a_timeout_interrupts_the_wait_for_a_confirmation_and_spares_the_other_jobs(start, smtp, monkeypatch):
    receive, has_hung_up = Session.receive, threading.Event()

    def never_confirm_for_ada(session):
        if session.accepted != [ADA]:
            return receive(session)
        session.reply("354 Go on")
        session.rfile.read()
        has_hung_up.set()
        raise ConnectionError

    monkeypatch.setattr(Session, "receive", never_confirm_for_ada)
    smtp.confirming.clear()
    send_mass_mail([ADA, BOB])
    mail_jobs().filter(metadata__recipients=[ADA]).update(timeout=5, max_attempts=1)

    start("--concurrency=2", "--grace=10")
    wait_until(has_hung_up.is_set, patience=120)
    smtp.confirming.set()

    wait_until(lambda: statuses() == ["failed", "done"])
    assert (smtp.recipients, JobAttempt.objects.get(job=mail_jobs().first()).outcome) == ([BOB], "timeout")


def test_doctor_fails_while_the_server_is_silent_during_a_mailing(start, smtp, pgqueue):
    smtp.replies["greeting"] = HANG
    send_mass_mail(readers(25))

    start(**mail_settings(smtp.port, timeout=0.2))

    def is_reported():
        mail_jobs().filter(attempts=0).run_now()
        return "isn't answering. Its messages have timed out" in pgqueue("doctor", code=None)

    wait_until(is_reported)


@pytest.mark.mailers
def test_a_silent_account_does_not_delay_the_mail_of_another(start, smtp, settings):
    with smtp_server() as silent:
        silent.replies["greeting"] = HANG
        news = mail_settings(silent.port, timeout=2)["MAILERS"]["smtp"]
        settings.MAILERS = settings.MAILERS | {"bulk": queued(deliver_with="news"), "news": news}
        mail.send_mail("News", "Hello", None, [BOB], using="bulk")
        worker = start("--concurrency=4", MAILERS=settings.MAILERS)
        worker.wait_for_log("The mail server isn't answering")
        smtp.confirming.clear()

        send_mass_mail(readers(2))

        wait_until(lambda: len(smtp.received) == 2)
        assert [job.snoozes for job in mail_jobs()[1:]] == [0, 0]
        smtp.confirming.set()


def test_a_mailing_neither_stops_an_ordinary_job_nor_waits_for_an_idle_queue(start, smtp):
    send_mass_mail(readers(60))
    first, *_, last = mail_tasks.send_nothing.enqueue_many([()] * 300)

    assert start("--burst", "--concurrency=1").wait() == 0

    first, last = (Job.objects.get(pk=each.partition("-")[0]).finished_at for each in (first, last))
    assert mail_jobs().filter(finished_at__lt=first).count() < 60
    assert mail_jobs().filter(finished_at__lt=last).count() >= 20


@pytest.mark.slow
def test_a_mailing_survives_a_bad_address_hangups_and_a_deploy_and_lets_a_reset_pass(start, smtp):
    everyone, bad = readers(2_000), "reader700@example.com"
    smtp.replies[bad], smtp.max_messages = "550 No such user", 100
    mailing = mail_tasks.send_in_a_loop.enqueue(len(everyone))
    smtp.confirming.clear()  # A fast server would otherwise keep up with the task.
    old = start()
    wait_until(lambda: Job.objects.get(pk=mailing.job_id).status == "done", patience=300)
    smtp.confirming.set()
    wait_until(lambda: len(smtp.received) >= 500, patience=300)

    smtp.confirming.clear()
    old.signal(signal.SIGTERM)
    start().wait_ready()
    mail.send_mail("Reset", "Hello", None, [ADA])
    before = len(smtp.received)
    smtp.confirming.set()

    assert old.wait() == 0
    wait_until(lambda: not mail_jobs().filter(status__in=["blocked", "pending", "running"]).exists(), patience=300)
    assert Counter(smtp.recipients) == dict.fromkeys({*everyone, ADA} - {bad}, 1)
    assert before < 1_500 and smtp.recipients.index(ADA) - before <= 50
    assert mail_jobs().get(status="failed").metadata["recipients"] == [bad]
    assert 20 <= smtp.sessions <= 100
