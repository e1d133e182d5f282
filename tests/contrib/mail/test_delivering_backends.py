"""What a delivering backend does to a message has its usual effect, and nobody is left out or served twice."""

import threading
from contextlib import suppress
from copy import copy

import pytest
from django.core import mail
from django.core.mail.backends import smtp as django_smtp
from django.core.mail.backends.base import BaseEmailBackend
from django.test.utils import override_settings

from django_pgqueue.contrib.mail import idle_connections
from django_pgqueue.testing import run_jobs
from tests.support.servers.smtp import HANG, Session

from .helpers import ADA, APP, BOB, GONE, GREY, mail_jobs, mail_settings, readers, retry_now, send_mass_mail, statuses

pytestmark = [pytest.mark.django_db, pytest.mark.filterwarnings("ignore:Directly creating")]

TESTER = "tester@example.com"


class Staging(django_smtp.EmailBackend):
    def send_messages(self, messages):
        for message in messages:
            message.to, message.cc, message.bcc = [TESTER], [], []
        return super().send_messages(messages)


class Blacklist(django_smtp.EmailBackend):
    def send_messages(self, messages):
        for message in messages:
            message.to = [each for each in message.to if each != BOB]
        return super().send_messages(messages)


class Lowercase(django_smtp.EmailBackend):
    def send_messages(self, messages):
        for message in messages:
            message.to = [each.lower() for each in message.to]
        return super().send_messages(messages)


class Wrapper(BaseEmailBackend):
    def __init__(self, **options):
        self.inner = django_smtp.EmailBackend(**options)

    def send_messages(self, messages):
        return self.inner.send_messages(messages)


class CopyForEach(Wrapper):
    def send_messages(self, messages):
        [message] = messages
        for address in message.to:
            single = copy(message)
            single.to = [address]
            self.inner.send_messages([single])
        return 1


class FailsAfterward(Wrapper):
    def send_messages(self, messages):
        super().send_messages(messages)
        raise RuntimeError("The log is full.")


class WithoutCount(Wrapper):
    def send_messages(self, messages):
        super().send_messages(messages)


class HidesErrors(Wrapper):
    def send_messages(self, messages):
        with suppress(OSError):
            return super().send_messages(messages)
        return 0


class AccountForEach(BaseEmailBackend):
    def __init__(self, **options):
        self.options = options

    def send_messages(self, messages):
        [message] = messages
        return django_smtp.EmailBackend(**self.options, username=message.to[0], password="x").send_messages(messages)


class EncryptsForBob(AccountForEach):
    def send_messages(self, messages):
        [message] = messages
        return django_smtp.EmailBackend(**self.options, use_tls=message.to == [BOB]).send_messages(messages)


class Silent(Wrapper):
    def send_messages(self, messages):
        self.inner.fail_silently = True
        super().send_messages(messages)


class ReadsAfterward(Wrapper):
    """Like django-ses, it sends in its own way, and then calls the project's receivers."""

    def send_messages(self, messages):
        mail.outbox += messages
        getattr(messages[0], "_user", None)


class Provider(BaseEmailBackend):
    """Neither Django's SMTP backend nor Anymail's."""

    def __init__(self, **options):
        pass

    def send_messages(self, messages):
        mail.outbox += messages
        return len(messages)


@pytest.fixture
def send_with(smtp, request):
    def send_with(backend, *recipients):
        overridden = override_settings(**mail_settings(smtp.port, f"{__name__}.{backend.__name__}"))
        overridden.enable()
        request.addfinalizer(overridden.disable)
        mail.send_mail("Hello", "Hello", None, recipients)
        run_jobs()

    return send_with


def test_a_backend_that_redirects_mail_does_so_in_every_attempt(smtp, send_with):
    smtp.replies[TESTER] = "450 Greylisted"
    send_with(Staging, ADA, BOB)
    del smtp.replies[TESTER]

    retry_now()

    assert (smtp.asked, smtp.recipients, statuses()) == ([TESTER, TESTER], [TESTER], ["done"])


@pytest.mark.parametrize(("others", "status"), [([ADA], "done"), ([], "cancelled")])
def test_a_recipient_that_the_backend_removes_gets_nothing(smtp, send_with, others, status):
    send_with(Blacklist, *others, BOB)

    assert (smtp.asked, statuses()) == (others, [status])


@pytest.mark.parametrize("backend", [Wrapper, CopyForEach, WithoutCount])
@pytest.mark.parametrize("recipients", [(GREY, ADA, BOB), (ADA, GREY, BOB), (ADA, BOB, GREY)], ids=str)
def test_a_greylisted_recipient_behind_a_wrapper_leaves_nobody_out(smtp, send_with, backend, recipients):
    send_with(backend, *recipients)
    del smtp.replies[GREY]

    retry_now()

    assert (sorted(smtp.recipients), statuses()) == ([ADA, BOB, GREY], ["done"])


def test_copies_after_a_permanent_refusal_are_still_sent(smtp, send_with):
    send_with(CopyForEach, ADA, GONE, BOB)

    retry_now()

    assert (smtp.recipients, statuses()) == ([ADA, BOB], ["done", "failed"])


def test_a_requeue_after_a_change_of_provider_reaches_only_the_refused_recipient(smtp):
    mail.EmailMessage(to=[ADA], cc=[f"Gone <{GONE}>"], bcc=[BOB]).send()
    run_jobs()

    with override_settings(**mail_settings(smtp.port, f"{__name__}.Provider")):
        mail_jobs().requeue()
        run_jobs(raise_errors=True)

    assert (smtp.recipients, [each.recipients() for each in mail.outbox]) == ([ADA, BOB], [[f"Gone <{GONE}>"]])


def test_a_retry_reaches_a_recipient_whose_case_the_backend_has_changed(smtp, send_with):
    send_with(Lowercase, ADA, GREY.title())
    del smtp.replies[GREY]

    with override_settings(**mail_settings(smtp.port)):
        retry_now()

    assert ([each.lower() for each in smtp.recipients], statuses()) == ([ADA, GREY], ["done"])


def test_a_wrapped_backend_that_fails_silently_loses_no_message(send_with, monkeypatch):
    def refuse(*args):
        raise ConnectionRefusedError

    monkeypatch.setattr("smtplib.SMTP.connect", refuse)

    send_with(Silent, ADA)

    assert statuses() == ["pending"] and "ConnectionRefusedError" in mail_jobs().get().last_error


def test_a_temporary_refusal_is_retried_although_the_backend_hides_it(send_with):
    send_with(HidesErrors, GREY)

    assert statuses() == ["pending"] and "450 Greylisted" in mail_jobs().get().last_error


def test_an_error_after_sending_does_not_repeat_the_message(smtp, send_with):
    send_with(FailsAfterward, ADA)

    assert (smtp.recipients, statuses()) == ([ADA], ["failed"])
    assert "was sent" in mail_jobs().get().last_error


def test_a_dropped_attribute_that_is_read_after_sending_does_not_hide_that_the_message_was_sent(smtp):
    message = mail.EmailMessage(to=[ADA])
    message._user = "ada"

    with override_settings(**mail_settings(smtp.port, f"{__name__}.ReadsAfterward")):
        message.send()
        run_jobs()

    assert (len(mail.outbox), statuses()) == (1, ["failed"])
    assert "may have been sent" in mail_jobs().get().last_error


@pytest.mark.usefixtures("with_and_without_pipelining")
class TestSharedConnections:
    def test_a_server_that_hangs_up_costs_no_attempt(self, smtp):
        smtp.max_messages = 2
        send_mass_mail(readers(5))

        run_jobs(raise_errors=True)

        assert (smtp.recipients, smtp.sessions) == (readers(5), 3)

    def test_a_timeout_on_a_used_connection_is_repeated_only_to_try_without_pipelining(self, smtp, monkeypatch):
        monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", 0.5)
        smtp.replies[BOB] = HANG
        send_mass_mail([ADA, BOB])

        run_jobs()

        assert (smtp.asked, statuses()) == ([ADA, BOB, BOB] if smtp.pipelining else [ADA, BOB], ["done", "pending"])

    def test_a_hangup_instead_of_the_confirmation_does_not_repeat_the_message_at_once(self, smtp, monkeypatch):
        receive = Session.receive

        def hang_up_on_bob(session):
            reply = receive(session)
            if session.accepted == [BOB]:
                raise ConnectionError
            return reply

        monkeypatch.setattr(Session, "receive", hang_up_on_bob)
        send_mass_mail([ADA, BOB])

        run_jobs()

        assert (smtp.recipients, statuses()) == ([ADA, BOB], ["done", "pending"])

    def test_jobs_share_a_timer_that_closes_the_connection_when_they_end(self, smtp, monkeypatch):
        idle, timers = idle_connections.IdleConnections(), []

        class ManualTimer(threading.Timer):
            def start(self):
                if self.function.__self__ is idle:  # An earlier test's timer may start another meanwhile.
                    timers.append(self)

            def is_alive(self):
                return self in timers

        def send(*recipients):
            send_mass_mail(recipients)
            run_jobs(raise_errors=True)

        monkeypatch.setattr(threading, "Timer", ManualTimer)
        monkeypatch.setattr(idle_connections, "of_account", lambda backend: idle)
        monkeypatch.setattr(idle_connections, "IDLE_SECONDS", 600)
        send(*readers(3))
        assert len(timers) == 1

        timers[0].function()
        send(ADA)
        assert (len(timers), smtp.sessions) == (2, 1)

        monkeypatch.setattr(idle_connections, "IDLE_SECONDS", 0)
        timers[1].function()
        assert (len(timers), idle.take()) == (2, None)

    def test_each_account_has_its_own(self, smtp, send_with, monkeypatch):
        logins = []
        monkeypatch.setattr("smtplib.SMTP.login", lambda self, user, password: logins.append(user))

        for recipient in (ADA, BOB):
            send_with(AccountForEach, recipient)

        assert (smtp.recipients, logins) == ([ADA, BOB], [ADA, BOB])

    def test_mail_that_needs_tls_does_not_get_an_unencrypted_one(self, smtp, send_with, monkeypatch):
        encrypted = []
        monkeypatch.setattr("smtplib.SMTP.starttls", lambda self, context: encrypted.append(self))

        for recipient in (ADA, BOB):
            send_with(EncryptsForBob, recipient)

        assert (smtp.recipients, smtp.sessions, len(encrypted)) == ([ADA, BOB], 2, 1)
