"""A server's limits on recipients and on refusals keep no valid recipient from a message, and give nobody two."""

import copy
import math
import random
import smtplib

import pytest
from django.core import mail
from django.core.mail.backends import smtp as django_smtp
from django.test.utils import override_settings

from django_pgqueue.contrib.mail import pipelining
from django_pgqueue.exceptions import TaskTimeout
from django_pgqueue.testing import run_jobs
from tests.support.servers.smtp import HANG, HANG_UP, Session

from .helpers import (
    ADA,
    APP,
    BOB,
    GONE,
    SMTP,
    mail_jobs,
    mail_settings,
    readers,
    refused_addresses,
    retry_now,
    statuses,
)

pytestmark = [
    pytest.mark.django_db,
    pytest.mark.usefixtures("with_and_without_pipelining"),
    pytest.mark.filterwarnings("ignore:Directly creating"),
]


def refuse(smtp, number, reply="550 No such user"):
    addresses = [f"refused{reply[:3]}-{index}@example.com" for index in range(number)]
    smtp.replies |= dict.fromkeys(addresses, reply)
    return addresses


def send_and_run(*recipients):
    mail.EmailMessage("Notice", "Hello", bcc=recipients).send()
    run_jobs()


@pytest.mark.parametrize("last_reply", ["421 Too many errors", HANG_UP])
@pytest.mark.parametrize("reply", ["550 No such user", "450 Unknown domain"])
def test_the_first_attempt_gets_past_more_refusals_than_the_server_tolerates(smtp, reply, last_reply):
    smtp.max_refusals, smtp.last_reply = 20, last_reply
    refused = refuse(smtp, 65, reply)

    send_and_run(*refused, ADA, BOB)

    assert (smtp.recipients, refused_addresses()) == ([ADA, BOB], refused)


@pytest.mark.parametrize("last_reply", ["421 Too many errors", HANG_UP])
def test_a_hangup_after_the_last_recipient_costs_no_attempt(smtp, last_reply):
    smtp.max_refusals, smtp.last_reply = 1, last_reply

    send_and_run(ADA, GONE)

    assert (smtp.recipients, refused_addresses(), statuses()) == ([ADA], [GONE], ["failed"])


def test_if_smtplib_is_wrapped_that_hangup_leaves_the_others_for_the_next_attempt(smtp, monkeypatch):
    smtp.max_refusals, data = 1, smtplib.SMTP.data
    monkeypatch.setattr(smtplib.SMTP, "data", lambda connection, content: data(connection, content))
    send_and_run(ADA, GONE)

    retry_now()

    assert (smtp.recipients, statuses()) == ([ADA], ["done", "failed"])


@pytest.mark.system
@pytest.mark.parametrize("seed", range(6))
def test_each_recipient_gets_one_copy_or_is_named_as_refused(smtp, seed):
    rng = random.Random(seed)
    smtp.max_refusals, smtp.max_recipients = rng.choice([3, 12, 20]), rng.choice([7, 50, math.inf])
    smtp.max_messages, smtp.last_reply = rng.choice([1, math.inf]), rng.choice(["421 Too many errors", HANG_UP])
    valid = readers(rng.randint(1, 150))
    refused = refuse(smtp, rng.randint(1, 60)) + refuse(smtp, rng.randint(0, 12), "552 Mailbox full")

    send_and_run(*rng.sample(valid + refused, len(valid + refused)))

    assert (sorted(smtp.recipients), sorted(refused_addresses())) == (sorted(valid), sorted(refused))
    assert statuses() == ["failed"]


def test_a_long_list_never_collects_the_ten_refusals_after_which_postfix_slows_down(smtp):
    smtp.max_refusals, smtp.max_recipients = 10, 50
    everyone, refused = readers(300), refuse(smtp, 40)
    for index, address in enumerate(refused):
        everyone.insert(3 * index, address)

    send_and_run(*everyone)

    assert (smtp.recipients, refused_addresses(), smtp.sessions) == (readers(300), refused, 1)


def test_a_list_that_is_refused_as_a_whole_takes_one_connection(smtp):
    refused = refuse(smtp, 120)

    send_and_run(*refused)

    assert (smtp.asked, smtp.sessions, statuses()) == (refused, 1, ["failed"])


def test_a_quota_that_runs_out_between_the_parts_costs_no_connection_for_each(smtp, monkeypatch):
    receive, smtp.max_recipients = Session.receive, 5

    def use_up_the_quota(session):
        smtp.max_recipients = 0
        return receive(session)

    monkeypatch.setattr(Session, "receive", use_up_the_quota)

    send_and_run(*readers(60))

    assert (smtp.recipients, refused_addresses(), smtp.sessions) == (readers(5), readers(60)[5:], 2)


def test_a_full_mailbox_does_not_divide_the_list(smtp):
    [full] = refuse(smtp, 1, "452 Mailbox full")

    send_and_run(ADA, full, BOB)

    assert (smtp.asked, refused_addresses(), statuses()) == ([ADA, full, BOB], [full], ["pending"])


@pytest.mark.parametrize("code", [452, 552])
def test_an_unknown_address_beyond_the_limit_does_not_hide_the_limit(smtp, monkeypatch, code):
    answer, smtp.max_recipients = Session.answer, 2

    def check_the_address_first(session, command, address):
        reply = answer(session, command, address)
        return smtp.replies.get(address, reply.replace("452", str(code)))

    monkeypatch.setattr(Session, "answer", check_the_address_first)

    send_and_run(*readers(5), GONE)

    assert (smtp.recipients, refused_addresses(), statuses()) == (readers(5), [GONE], ["failed"])


def test_a_wrapper_of_sendmail_that_returns_nothing_causes_no_second_copy(smtp, monkeypatch):
    sendmail = smtplib.SMTP.sendmail

    def drop_the_result(*args):
        sendmail(*args)

    monkeypatch.setattr(smtplib.SMTP, "sendmail", drop_the_result)

    send_and_run(ADA, GONE)
    retry_now()

    assert (smtp.recipients, refused_addresses(), statuses()) == ([ADA], [GONE], ["failed"])


def test_a_timeout_after_a_refusal_still_counts_as_a_silent_server(smtp, monkeypatch):
    monkeypatch.setattr(f"{APP}.smtp.TIMEOUT_SECONDS", 0.3)
    smtp.replies[BOB] = HANG

    send_and_run(GONE, BOB)

    assert "isn't answering" in mail_jobs().get().last_error


def test_a_hangup_instead_of_the_confirmation_is_not_followed_by_another_copy_at_once(smtp, monkeypatch):
    receive = Session.receive
    monkeypatch.setattr(Session, "receive", lambda session: receive(session) and HANG_UP)

    send_and_run(ADA, GONE)

    assert (smtp.recipients, statuses()[0]) == ([ADA], "pending")


class Archiving(django_smtp.EmailBackend):
    def send_messages(self, messages):
        archived = copy.copy(messages[0])
        archived.recipients = lambda: [*messages[0].recipients(), BOB]
        return super().send_messages([archived])


@pytest.mark.parametrize("parts_before", [0, 1, 2])
@pytest.mark.parametrize(("backend", "added"), [(SMTP, []), (f"{__name__}.Archiving", [BOB])])
def test_an_interruption_between_the_parts_repeats_none(smtp, monkeypatch, parts_before, backend, added):
    send_content, smtp.max_recipients = pipelining.send_content, 5

    def send_or_interrupt(connection, content):
        if len(smtp.received) == parts_before:
            monkeypatch.setattr(pipelining, "send_content", send_content)
            raise TaskTimeout
        send_content(connection, content)

    monkeypatch.setattr(pipelining, "send_content", send_or_interrupt)
    with override_settings(**mail_settings(smtp.port, backend)):
        send_and_run(GONE, *readers(12))
        assert (len(smtp.received), statuses()) == (parts_before, ["pending"])
        retry_now()

    assert (smtp.recipients, refused_addresses(), statuses()) == (readers(12) + added, [GONE], ["failed"])
    assert mail_jobs().get().metadata["_progress"]["total"] == 13 + len(added)


class Observed(django_smtp.EmailBackend):
    outcomes = None

    def _send(self, message):
        try:
            self.outcomes.append(self.connection.sendmail(message.from_email, message.recipients(), b"Hello"))
        except smtplib.SMTPRecipientsRefused as error:
            self.outcomes.append(("raised", error.recipients))
            raise
        return True


@pytest.mark.parametrize("others", [[], [ADA]])
def test_a_subclass_learns_of_all_refusals_as_from_smtplib(smtp, monkeypatch, others):
    monkeypatch.setattr(Observed, "outcomes", [])
    smtp.max_refusals = 20
    refused = dict.fromkeys(refuse(smtp, 30), (550, b"No such user"))

    with override_settings(**mail_settings(smtp.port, f"{__name__}.Observed")):
        send_and_run(*refused, *others)

    assert Observed.outcomes == [refused if others else ("raised", refused)]
