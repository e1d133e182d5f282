"""Whether a message is queued, or delivered at once."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from importlib import import_module

import pytest
from django.core import mail
from django.db import DatabaseError, OperationalError, connection, transaction
from django.tasks.signals import task_finished
from django.test.utils import override_settings
from django.utils.log import AdminEmailHandler

from django_pgqueue import once
from django_pgqueue.contrib.mail import EmailBackend, conf, error_reports
from django_pgqueue.models import Effect, Job
from django_pgqueue.testing import run_jobs
from tests.support.app import mail_tasks
from tests.support.helpers import receiving, run_sql
from tests.support.servers.smtp import smtp_server

from .helpers import (
    ADA,
    APP,
    BOB,
    GONE,
    GREY,
    mail_jobs,
    mail_settings,
    queued,
    readers,
    retry_now,
    send_mass_mail,
    statuses,
    stored_messages,
)

pytestmark = pytest.mark.django_db


def send(*recipients):
    return mail.send_mail("Hello", "Hello", None, recipients)


def refuse(*query):
    raise OperationalError


@pytest.fixture
def cannot_queue(settings):
    settings.TASKS = {"default": settings.TASKS["immediate"]}


class TestTransactions:
    @pytest.mark.django_db(transaction=True)
    def test_mail_is_sent_only_if_the_transaction_commits(self, smtp):
        with transaction.atomic():
            send(ADA)
            with transaction.atomic():
                send(BOB)
                transaction.set_rollback(True)
        assert smtp.sessions == 0

        run_jobs(raise_errors=True)

        assert (smtp.recipients, stored_messages()) == ([ADA], 0)

    @pytest.mark.django_db(transaction=True, databases=["default", "other"])
    def test_a_transaction_on_another_database_decides_too(self, smtp):
        for recipient, rolls_back in ((ADA, False), (BOB, True)):
            with transaction.atomic("other"):
                send(recipient)
                transaction.set_rollback(rolls_back, "other")

        run_jobs(raise_errors=True)

        assert smtp.recipients == [ADA]

    @pytest.mark.django_db(transaction=True, databases=["default", "other"])
    def test_a_message_may_be_changed_and_sent_again_before_the_commit(self, smtp):
        message = mail.EmailMessage("Hello", "Hello")
        with transaction.atomic("other"):
            for recipient in (ADA, BOB):
                message.to = [recipient]
                message.send()

        run_jobs(raise_errors=True)

        assert smtp.recipients == [ADA, BOB]

    @pytest.mark.django_db(transaction=True, databases=["default", "other"])
    def test_mail_that_once_has_recorded_survives_a_rollback_on_another_database(self, smtp):
        with transaction.atomic("other"):
            once("receipt", send, ADA)
            transaction.set_rollback(True, "other")

        assert statuses() == ["pending"]

    @pytest.mark.django_db(transaction=True)
    def test_without_a_queue_mail_is_delivered_at_the_commit(self, smtp, cannot_queue):
        for recipient, rolls_back in ((BOB, True), (ADA, False)):
            with transaction.atomic():
                assert (send(recipient), smtp.sessions) == (1, 0)
                transaction.set_rollback(rolls_back)

        assert (smtp.recipients, stored_messages()) == ([ADA], 0)

    @pytest.mark.django_db(transaction=True)
    def test_async_code_can_still_call_send_mail(self, smtp):
        async def view():
            return send(ADA)

        assert asyncio.run(view()) == 1
        assert statuses() == ["pending"]


class TestInAJob:
    @pytest.mark.parametrize("task", [mail_tasks.send, mail_tasks.send_from_the_event_loop])
    def test_mail_is_queued(self, smtp, task):
        result = task.enqueue(ADA, GREY, GONE)

        run_jobs()

        result.refresh()
        assert (result.return_value, smtp.recipients, statuses()) == (1, [ADA], ["pending", "failed"])

    def test_a_refused_message_among_many_neither_stops_nor_repeats_the_others(self, smtp):
        mail_tasks.send_each.enqueue(GONE, ADA, GREY, BOB)
        run_jobs()
        del smtp.replies[GREY]

        retry_now()

        assert (smtp.recipients, smtp.asked.count(GONE)) == ([ADA, BOB, GREY], 1)

    def test_an_invalid_message_among_many_queues_none(self, smtp):
        mail_tasks.send_each.enqueue(ADA, "a@b@c")

        run_jobs()

        assert (statuses(), stored_messages()) == ([], 0)

    def test_many_messages_share_a_connection(self, smtp):
        mail_tasks.send_each.enqueue(ADA, BOB)

        run_jobs(raise_errors=True)

        assert (smtp.recipients, smtp.sessions) == ([ADA, BOB], 1)

    def test_mail_in_a_transaction_is_sent_only_if_that_commits(self, smtp):
        mail_tasks.send_atomically.enqueue(ADA)
        mail_tasks.send_atomically.enqueue(BOB, fails=True)
        mail_tasks.send_and_roll_back.enqueue(BOB)

        run_jobs()

        assert (smtp.recipients, statuses()) == ([ADA], ["done"])


class TestFailSilently:
    def test_it_hides_an_outage_and_delivers_at_once(self, caplog, smtp):
        with connection.execute_wrapper(refuse):
            number = EmailBackend(fail_silently=True).send_messages([mail.EmailMessage(to=[ADA])])
            with pytest.raises(OperationalError):
                EmailBackend().send_messages([mail.EmailMessage(to=[ADA])])

        assert (number, smtp.recipients, caplog.text.count("could not be queued")) == (1, [ADA], 1)

    @pytest.mark.mailers
    def test_it_delivers_at_once_with_the_account_of_the_alias(self, smtp, settings):
        with smtp_server() as second:
            news = mail_settings(second.port)["MAILERS"]["smtp"]
            settings.MAILERS = settings.MAILERS | {
                "bulk": queued(deliver_with="news", fail_silently=True),
                "news": news,
            }

            with connection.execute_wrapper(refuse):
                number = mail.send_mail("News", "Hello", None, [ADA], using="bulk")

        assert (number, second.recipients, smtp.sessions, statuses()) == (1, [ADA], 0, [])

    @pytest.mark.django_db(transaction=True)
    def test_it_delivers_each_message_once_if_the_outage_begins_between_two_batches(self, smtp, monkeypatch):
        monkeypatch.setattr(f"{APP}.queueing.BATCH_MESSAGES", 2)
        messages = [mail.EmailMessage(to=[each]) for each in readers(5)]

        def refuse_the_third(execute, sql, parameters, *rest):
            return refuse() if "reader2@" in str(parameters) else execute(sql, parameters, *rest)

        with connection.execute_wrapper(refuse_the_third):
            assert EmailBackend(fail_silently=True).send_messages(messages) == 5

        assert (smtp.recipients, statuses()) == (readers(5), [])

    @pytest.mark.django_db(transaction=True)
    def test_it_delivers_nothing_in_a_transaction(self, caplog, smtp):
        with transaction.atomic(), connection.execute_wrapper(refuse):
            number = EmailBackend(fail_silently=True).send_messages([mail.EmailMessage(to=[ADA])])

        assert (number, smtp.sessions, statuses()) == (0, 0, [])
        assert "Email was lost" in caplog.text

    def test_it_hides_that_the_mail_server_is_down_too(self, smtp):
        smtp.replies["greeting"] = "554 Not now"

        with connection.execute_wrapper(refuse):
            assert EmailBackend(fail_silently=True).send_messages([mail.EmailMessage(to=[ADA])]) == 0

    def test_it_does_not_hide_an_outage_from_once(self):
        def send_silently():
            with connection.execute_wrapper(refuse):
                EmailBackend(fail_silently=True).send_messages([mail.EmailMessage(to=[ADA])])

        with pytest.raises(OperationalError):
            once("receipt", send_silently)

    @pytest.mark.django_db(transaction=True)
    def test_it_does_not_hide_that_once_refuses_the_write(self):
        result = mail_tasks.send_once_atomically.enqueue(ADA)

        run_jobs()

        assert "cannot write to a database" in Job.objects.get(pk=result.job_id).last_error
        assert (statuses(), Effect.objects.filter(status="happened").count()) == ([], 0)


class TestManyMessages:
    @pytest.mark.system
    def test_a_session_that_has_queued_a_few_does_not_read_all_messages_for_each(self, smtp):
        run_sql("ANALYZE django_pgqueue_mail_message; SET CONSTRAINTS ALL IMMEDIATE")
        for address in readers(10):  # PostgreSQL keeps a plan from its sixth use on.
            send(address)
        run_sql("SET CONSTRAINTS ALL DEFERRED")
        scanned = "SELECT pg_stat_get_xact_tuples_returned('django_pgqueue_mail_message'::regclass)"
        [(before,)] = run_sql(scanned)

        send_mass_mail(readers(1_000))
        run_sql("SET CONSTRAINTS ALL IMMEDIATE")

        assert run_sql(scanned)[0][0] - before < 20_000

    def test_the_number_of_statements_does_not_depend_on_theirs(self, smtp, django_assert_num_queries, monkeypatch):
        monkeypatch.setattr(f"{APP}.queueing.REPLAN_MESSAGES", 10**9)
        for number in (2, 200):
            with django_assert_num_queries(5):  # with a savepoint and its release
                assert send_mass_mail(readers(number)) == number

    @pytest.mark.parametrize(("limit", "value"), [("BATCH_MESSAGES", 2), ("BATCH_CHARS", 1), ("BATCH_CHARS", 1_500)])
    def test_each_job_describes_the_message_that_it_sends(self, smtp, monkeypatch, limit, value):
        monkeypatch.setattr(f"{APP}.queueing.{limit}", value)
        send_mass_mail(readers(5))
        mail_jobs().filter(metadata__recipients=[readers(5)[1]]).cancel()

        run_jobs(raise_errors=True)

        mailing = mail_jobs().first().metadata["mailing"]
        assert [job.metadata for job in mail_jobs().filter(status="done")] == [
            {"recipients": each.recipients, "message_id": each.message["Message-ID"].strip(), "mailing": mailing}
            for each in smtp.received
        ]
        assert len(smtp.received) == 4

    def test_each_job_has_its_metadata_if_the_jobs_take_several_statements(self, smtp, monkeypatch):
        monkeypatch.setattr("django_pgqueue.db.enqueue.BULK_ROWS", 2)

        send_mass_mail(readers(5))

        assert [job.metadata["recipients"] for job in mail_jobs()] == [[each] for each in readers(5)]

    def test_an_invalid_message_undoes_the_earlier_batches(self, smtp, monkeypatch):
        monkeypatch.setattr(f"{APP}.queueing.BATCH_MESSAGES", 2)

        with pytest.raises(ValueError, match="Invalid address"):
            send_mass_mail([*readers(3), "a@b@c"])

        assert (statuses(), stored_messages()) == ([], 0)

    def test_the_rate_limit_applies_to_all(self, smtp, monkeypatch, settings):
        settings.PGQUEUE_MAIL = getattr(settings, "PGQUEUE_MAIL", {}) | {"RATE_LIMIT": "2/h"}
        options = {name: conf.task_options().get(name) for name in ("rate_limit", "limit_key")}
        monkeypatch.setattr(f"{APP}.queueing.send_email", mail_task_with(**options))

        send_mass_mail(readers(21))
        send(ADA)

        assert set(mail_jobs().values_list("lane", "lane_rate")) == {(mail_jobs().last().lane, 2)}


def mail_task_with(**options):
    return replace(import_module(f"{APP}.tasks").send_email, **options)


class TestErrorReports:
    @pytest.mark.parametrize("server_email", ["errors@example.com", "webmaster@localhost"])
    def test_a_report_is_sent_although_the_transaction_is_broken(self, smtp, settings, server_email):
        settings.ADMINS, settings.SERVER_EMAIL = [ADA, GONE], server_email

        with suppress(DatabaseError), transaction.atomic():
            try:
                run_sql("SELECT 1 / 0")
            finally:
                AdminEmailHandler().handle(logging.makeLogRecord({"msg": "Broken", "levelname": "ERROR"}))

        assert (smtp.recipients, statuses()) == ([ADA], [])

    def test_the_same_message_is_queued_if_it_is_no_report(self, smtp, settings):
        settings.ADMINS = settings.MANAGERS = [ADA]

        mail.mail_managers("Offer", "Hello")
        mail.send_mail("[Django] Offer", "Hello", "root@localhost", [ADA])

        assert (smtp.sessions, statuses()) == (0, ["pending", "pending"])

    @pytest.mark.parametrize("through", [0, 2])
    def test_refused_alerts_about_a_refused_message_come_to_an_end(self, smtp, through):
        def on_finished(task_result, **signal):
            if task_result.status == "FAILED" and task_result.task.name == "send_email":
                mail_tasks.alert.enqueue(GONE, through)
            elif task_result.status == "FAILED":
                EmailBackend(fail_silently=True).send_messages([mail.EmailMessage(to=[GONE])])

        send(GONE)
        with receiving(task_finished, on_finished):
            run_jobs()

        assert (statuses(), smtp.asked) == (["failed"], [GONE] * 3)

    @pytest.mark.parametrize(("address", "attempts", "is_report"), [(GONE, 2, True), (GREY, 1, True), (GREY, 2, False)])
    def test_a_threads_mail_to_the_address_of_a_new_dead_letter_is_a_report(self, smtp, address, attempts, is_report):
        send(address)
        mail_jobs().update(max_attempts=attempts)
        run_jobs()

        error_reports.start_process()  # This thread now counts as one that a receiver has started in a worker.

        assert error_reports.is_error_report([mail.EmailMessage(to=[address])]) == is_report

    def test_alerts_about_another_task_are_queued_and_their_jobs_are_not_marked(self, smtp):
        def on_finished(task_result, **signal):
            if task_result.status == "FAILED":
                send(ADA)
                mail_tasks.alert.enqueue(BOB)

        mail_tasks.send_atomically.enqueue(ADA, fails=True)
        with receiving(task_finished, on_finished):
            run_jobs()

        assert statuses() == ["done", "done"]
        assert not Job.objects.get(task_path=mail_tasks.alert.module_path).metadata


class TestInAProjectsTests:
    def test_mail_fills_the_outbox_and_never_reaches_the_server(self, settings):
        settings.ADMINS = ["admin@example.com"]
        with smtp_server() as server, override_settings(**mail_settings(server.port)):
            mail.mail_admins("Error", "Traceback")
            mail.send_mail("Hello", "Text", None, [ADA], html_message="<p>Text</p>")
            mail_tasks.send.enqueue(BOB)

            run_jobs(raise_errors=True)

        assert ([each.to for each in mail.outbox], server.sessions) == ([["admin@example.com"], [ADA], [BOB]], 0)
        assert mail.outbox[1].body_contains("Text") and mail.outbox[1].alternatives[0].mimetype == "text/html"


@pytest.mark.filterwarnings("ignore")
def test_a_connection_with_its_own_server_delivers_at_once(smtp):
    with smtp_server() as second, mail.get_connection(port=second.port) as connection:
        for recipient in (ADA, BOB):
            connection.send_messages([mail.EmailMessage(to=[recipient])])

    assert (second.recipients, second.sessions, smtp.sessions, statuses()) == ([ADA, BOB], 1, 0, [])


@pytest.mark.filterwarnings("ignore")
def test_a_connection_with_only_a_timeout_queues(smtp):
    mail.get_connection(timeout=5).send_messages([mail.EmailMessage(to=[ADA])])

    assert statuses() == ["pending"]
