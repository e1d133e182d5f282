"""When commands are sent together. `test_refusals` has the server's refusals, and `test_postfix` a real server."""

import functools
import io
import smtplib
import ssl
import subprocess
import time

import pytest
import wrapt
from django.core import mail
from django.core.mail.backends import smtp as django_smtp
from django.test.utils import override_settings

from django_pgqueue.contrib.mail import pipelining
from django_pgqueue.testing import run_jobs
from tests.support.smtp import HANG, Server, Session

from .helpers import ADA, APP, BOB, GONE, mail_jobs, mail_settings, readers, send_mass_mail, statuses

pytestmark = [pytest.mark.django_db, pytest.mark.filterwarnings("ignore:Directly creating")]

TESTER = "tester@example.com"


@pytest.fixture(autouse=True)
def _pipelining(smtp):
    smtp.pipelining = True


def send_and_run(*recipients, body="Hello"):
    mail.send_mail("Hello", body, None, recipients)
    run_jobs()


@pytest.mark.parametrize(
    ("is_announced", "number", "expected"), [(True, 1, 2), (True, 100, 2), (True, 101, 104), (False, 30, 33)]
)
def test_a_message_takes_two_round_trips_if_the_server_allows_it(smtp, round_trips, is_announced, number, expected):
    smtp.pipelining = is_announced

    send_and_run(*readers(number))

    assert (smtp.recipients, len(round_trips)) == (readers(number), expected)


def test_the_next_message_on_the_connection_takes_two_as_well(smtp, round_trips):
    send_mass_mail([ADA, BOB])

    run_jobs(raise_errors=True)

    assert (smtp.recipients, smtp.sessions, len(round_trips)) == ([ADA, BOB], 1, 4)


@pytest.mark.parametrize("content", [b"a\r\n", b"a", b".\r\n.a\r\n..\r\nb.\r\n.", b"a\r\n\r\n"])
def test_the_server_gets_what_smtplib_would_send(smtp, round_trips, content):
    smtp.replies["EHLO"] = "250 SIZE"
    with smtplib.SMTP("127.0.0.1", smtp.port, timeout=30) as connection:
        connection.sendmail(f"Bob <{BOB}>", [ADA, GONE], content)

        refused = pipelining.send_envelope(connection, f"Bob <{BOB}>", [ADA, GONE], len(content))
        pipelining.send_content(connection, content)

    assert b"".join(round_trips[:-2]).lower() == b"".join(round_trips[-2:]).lower()
    assert (refused, smtp.received[0]) == ({GONE: (550, b"No such user")}, smtp.received[1])


def test_a_forwarded_recipient_counts_as_accepted(smtp):
    smtp.replies[BOB] = "251 Will forward"

    send_and_run(ADA, BOB)

    assert statuses() == ["done"]


def test_an_address_cannot_add_a_command(smtp, round_trips):
    with smtplib.SMTP("127.0.0.1", smtp.port) as connection, pytest.raises(ValueError, match="line break"):
        pipelining.send_envelope(connection, BOB, [f"<>\r\nRCPT TO:<{ADA}>"], 1)

    assert round_trips == []


def test_no_content_is_sent_if_the_server_refuses_everyone_but_accepts_data(smtp, round_trips):
    smtp.replies["DATA"] = "354 Go on"

    send_and_run(GONE)

    assert (len(round_trips), statuses()) == (1, ["failed"])


def test_each_command_of_a_group_adds_to_its_timeout(smtp, monkeypatch):
    answer = Session.answer

    def hold_back_the_replies(session, command, address):
        time.sleep(0.5 if command == "MAIL" else 0)
        return answer(session, command, address)

    monkeypatch.setattr(Session, "answer", hold_back_the_replies)
    monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", 0.25)

    send_and_run(*readers(100))

    assert statuses() == ["done"]


def test_a_server_that_never_answers_data_times_out(smtp, monkeypatch):
    monkeypatch.setattr(f"{APP}.socket_waits.CONFIRMATION_SECONDS", 0.3)
    smtp.replies["DATA"] = HANG

    with override_settings(**mail_settings(smtp.port, timeout=0.2)):
        send_and_run(ADA)

    assert (statuses(), smtp.received) == (["pending"], [])
    assert "isn't answering" in mail_jobs().get().last_error


def test_replies_that_tls_has_already_decrypted_are_not_awaited(smtp, tmp_path, monkeypatch):
    pem = tmp_path / "server.pem"
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext"
    command = [*request.split(), "subjectAltName=IP:127.0.0.1", "-keyout", pem, "-out", pem]
    subprocess.run(command, check=True, capture_output=True)
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))
    monkeypatch.setattr(Server, "get_request", lambda server: (context.wrap_socket(server.socket.accept()[0], True), 0))
    monkeypatch.setattr(f"{APP}.socket_waits.BufferedReader", functools.partial(io.BufferedReader, buffer_size=4))

    with override_settings(**mail_settings(smtp.port, use_ssl=True, timeout=5)):
        send_and_run(ADA, BOB)

    assert (smtp.recipients, statuses()) == ([ADA, BOB], ["done"])


def redirecting(sendmail):
    @functools.wraps(sendmail)
    def wrapper(*arguments):
        *others, _recipients, content = arguments
        return sendmail(*others, [TESTER], content)

    return wrapper


class RedirectingConnection(smtplib.SMTP):
    def rcpt(self, recipient, options=()):
        return super().rcpt(TESTER, options)


class WithSubclass(django_smtp.EmailBackend):
    connection_class = RedirectingConnection


class WithWrappedInstance(django_smtp.EmailBackend):
    def open(self):
        if is_new := super().open():
            self.connection.sendmail = redirecting(self.connection.sendmail)
        return is_new


class WithOptions(django_smtp.EmailBackend):
    def _send(self, message):
        self.connection.sendmail(message.from_email, message.to, b"Hello", mail_options=["BODY=8BITMIME"])
        return True


class TestWhateverWrapsSmtplibDecidesWhatIsSent:
    def test_a_function(self, smtp, monkeypatch):
        monkeypatch.setattr(smtplib.SMTP, "sendmail", redirecting(smtplib.SMTP.sendmail))

        send_and_run(ADA)

        assert (smtp.asked, statuses()) == ([TESTER], ["done"])

    @pytest.mark.parametrize("name", ["sendmail", "mail", "rcpt", "data", "putcmd", "send", "getreply"])
    def test_a_proxy_of_any_method(self, smtp, monkeypatch, round_trips, name):
        proxy = wrapt.FunctionWrapper(getattr(smtplib.SMTP, name), lambda method, _, args, kwargs: method(*args))
        monkeypatch.setattr(smtplib.SMTP, name, proxy)

        send_and_run(ADA)

        assert (smtp.recipients, len(round_trips)) == ([ADA], 4)

    @pytest.mark.parametrize("backend", [WithSubclass, WithWrappedInstance])
    def test_a_backends_own_connection(self, smtp, backend):
        with override_settings(**mail_settings(smtp.port, f"{__name__}.{backend.__name__}")):
            send_and_run(ADA)

        assert (smtp.asked, statuses()) == ([TESTER], ["done"])

    def test_a_backend_that_passes_options(self, smtp, round_trips):
        with override_settings(**mail_settings(smtp.port, f"{__name__}.WithOptions")):
            send_and_run(ADA)

        assert smtp.recipients == [ADA] and b"BODY=8BITMIME" in round_trips[0]
