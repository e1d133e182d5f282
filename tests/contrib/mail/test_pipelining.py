"""When commands are sent together. `test_refusals` has the server's refusals, and `test_postfix` a real server."""

import functools
import io
import smtplib
import socket
import ssl
import subprocess

import pytest
import wrapt
from django.core import mail
from django.core.mail.backends import smtp as django_smtp
from django.test.utils import override_settings

from django_pgqueue.contrib.mail import pipelining, socket_waits
from django_pgqueue.testing import run_jobs
from tests.support.servers.smtp import HANG, HANG_UP, Server, Session

from .helpers import ADA, APP, BOB, GONE, mail_jobs, mail_settings, readers, send_mass_mail, statuses

pytestmark = [pytest.mark.django_db, pytest.mark.filterwarnings("ignore:Directly creating")]

SENDER, TESTER = "webmaster@localhost", "tester@example.com"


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


@pytest.mark.linux
def test_the_replies_to_each_group_are_acknowledged_at_once(smtp, monkeypatch):
    sendall, is_at_once = socket.socket.sendall, []

    def delay_acknowledgements(sock, data):
        sendall(sock, data)
        if data.startswith(b"MAIL"):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)

    def read_nothing(connection, expected):
        is_at_once.append(connection.sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK))
        raise InterruptedError

    monkeypatch.setattr(socket.socket, "sendall", delay_acknowledgements)
    monkeypatch.setattr(pipelining, "_expect", read_nothing)
    smtp.pipelined_replies[SENDER] = HANG  # Linux may change the option when a reply arrives.

    send_and_run(ADA)

    assert is_at_once[0] == 1


def groups_in(round_trips):
    return sum(each.startswith(b"MAIL") and each.endswith(b"DATA\r\n") for each in round_trips)


class OpensItself(django_smtp.EmailBackend):
    def send_messages(self, messages):
        with self:
            return super().send_messages(messages)


class TestPipeliningIsOnlyAShortcut:
    @pytest.fixture
    def short_timeout(self, monkeypatch):
        monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", 0.5)

    @pytest.mark.parametrize(
        ("step", "reply"),
        [
            *((SENDER, reply) for reply in ("500 No pipelining", "554 Synchronization error", "451 Later", HANG_UP)),
            *((BOB, reply) for reply in ("500 What?", "502 No", "503 Need MAIL", "421 Bye", "354 Go", "?", HANG_UP)),
            *(("DATA", reply) for reply in ("503 Need RCPT", "554 No", "250 OK", HANG_UP)),
        ],
    )
    def test_after_an_unusual_answer_only_the_second_counts_and_pipelining_stops(self, smtp, round_trips, step, reply):
        smtp.pipelined_replies[step] = reply

        send_and_run(ADA, BOB)
        send_and_run(ADA, BOB)

        assert (smtp.recipients, statuses()) == ([ADA, BOB] * 2, ["done"] * 2)
        assert (groups_in(round_trips), smtp.sessions) == (1, 2)

    @pytest.mark.parametrize("step", [SENDER, BOB, "DATA"])
    def test_a_server_that_holds_its_replies_back_gets_its_mail(self, smtp, round_trips, short_timeout, caplog, step):
        smtp.pipelined_replies[step] = HANG
        caplog.set_level("INFO", "django_pgqueue")

        send_and_run(ADA, BOB)
        send_and_run(ADA, BOB)

        assert (smtp.recipients, groups_in(round_trips)) == ([ADA, BOB] * 2, 1)
        assert "only without pipelining" in caplog.text and "isn't answering" not in caplog.text

    @pytest.mark.parametrize("last_reply", [HANG_UP, "421 Bye"])
    def test_a_refusal_of_everyone_does_not_count_if_a_hangup_follows(self, smtp, last_reply):
        smtp.pipelined_replies = {ADA: "554 Synchronization error", "DATA": last_reply}

        send_and_run(ADA)

        assert (smtp.recipients, statuses()) == ([ADA], ["done"])

    @pytest.mark.parametrize("others", [[], [ADA]])
    def test_a_refused_recipient_is_an_ordinary_answer(self, smtp, round_trips, others):
        smtp.replies |= {} if others else {"DATA": "503 Need RCPT"}

        send_and_run(*others, GONE)

        assert (smtp.asked, smtp.sessions, statuses()) == ([*others, GONE], 1, ["failed"])

    def test_the_first_timeout_is_no_part_of_the_second_answer(self, smtp, short_timeout):
        smtp.pipelined_replies[SENDER], smtp.replies[SENDER] = HANG, HANG_UP

        send_and_run(ADA)

        assert mail_jobs().get().last_error.startswith("SMTPServerDisconnected")

    def test_a_hung_server_costs_two_timeouts_however_many_recipients(self, smtp, short_timeout, monkeypatch):
        readinto, waits = socket_waits._SteppingReader.readinto, []
        smtp.replies[SENDER] = HANG

        def record_timeout(reader, buffer):
            seconds = reader._sock.gettimeout()
            try:
                return readinto(reader, buffer)
            except TimeoutError:
                waits.append(seconds)
                raise

        monkeypatch.setattr(socket_waits._SteppingReader, "readinto", record_timeout)

        send_and_run(*readers(20))

        assert (waits, statuses()) == ([0.5, 0.5], ["pending"])
        assert "isn't answering" in mail_jobs().get().last_error

    def test_it_goes_on_if_the_second_try_fails_too(self, smtp, round_trips):
        smtp.replies[SENDER] = "451 Later"
        send_and_run(ADA)
        del smtp.replies[SENDER]

        send_and_run(BOB)

        assert (smtp.recipients, groups_in(round_trips)) == ([BOB], 2)

    def test_it_resumes_after_the_pause(self, smtp, round_trips, monkeypatch):
        monkeypatch.setattr(pipelining, "PAUSE_SECONDS", 0)
        smtp.pipelined_replies[ADA] = "500 What?"

        send_and_run(ADA)
        send_and_run(BOB)

        assert (smtp.recipients, groups_in(round_trips), smtp.sessions) == ([ADA, BOB], 2, 2)

    def test_another_server_keeps_it(self, smtp, round_trips):
        pipelining.pause("127.0.0.1", smtp.port + 1)

        send_and_run(ADA)

        assert groups_in(round_trips) == 1

    @pytest.mark.parametrize("reply", [HANG_UP, "421 Enough", HANG])
    def test_a_stale_connection_does_not_stop_it(self, smtp, round_trips, short_timeout, monkeypatch, reply):
        answer, sessions = Session.answer, []

        def go_stale(session, *command):
            sessions.append(session)
            return reply if session is sessions[0] and session.messages else answer(session, *command)

        monkeypatch.setattr(Session, "answer", go_stale)
        send_mass_mail(readers(2))
        run_jobs(raise_errors=True)
        round_trips.clear()

        send_and_run(ADA)

        assert (smtp.recipients, groups_in(round_trips)) == ([*readers(2), ADA], 1)

    @pytest.mark.parametrize("reply", ["500 What?", HANG])
    def test_a_new_connection_decides_after_a_used_one_has_failed(self, smtp, round_trips, short_timeout, reply):
        send_and_run(ADA)
        smtp.pipelined_replies[SENDER] = reply
        round_trips.clear()

        send_mass_mail(readers(4))
        run_jobs(raise_errors=True)

        assert (smtp.recipients, groups_in(round_trips)) == ([ADA, *readers(4)], 2)

    def test_a_connection_that_the_backend_has_opened_is_not_put_at_risk(self, smtp, round_trips):
        with override_settings(**mail_settings(smtp.port, f"{__name__}.OpensItself")):
            send_and_run(ADA)

        assert (smtp.recipients, groups_in(round_trips)) == ([ADA], 0)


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
