"""Deliver through a real Postfix, with and without pipelining."""

import json
import os

import pytest
from django.core import mail
from django.test.utils import override_settings

from django_pgqueue.testing import run_jobs
from tests.support.servers.postfix import DOMAIN, PROGRAM, Postfix

from .helpers import APP, mail_jobs, mail_settings, refused_addresses, statuses

pytestmark = [
    pytest.mark.postfix,
    pytest.mark.django_db,
    pytest.mark.skipif(not PROGRAM.exists() or os.geteuid() != 0, reason="needs root and: apt-get install postfix"),
]

READERS = [f"reader{index}" for index in range(45)]
BODY = "Grüße\n.\n.A line that begins with a dot\n"


@pytest.fixture(scope="module")
def postfix():
    with Postfix(["ada", "bob", "grey", *READERS], max_recipients=30) as server:
        yield server


@pytest.fixture(autouse=True, params=["pipelining", "no_pipelining"])
def port(request, postfix, monkeypatch):
    monkeypatch.setattr(f"{APP}.mailer.is_running_tests", lambda: False)
    with override_settings(**mail_settings(port := postfix.ports[request.param])):
        yield port


def send(*names, sender="shop", body=BODY):
    mail.send_mail("Hello", body, f"{sender}@{DOMAIN}", [f"{name}@{DOMAIN}" for name in names])


def copies(postfix):
    return {name: len(messages) for name, messages in postfix.take_messages().items()}


def test_a_message_arrives_whole(postfix):
    message = mail.EmailMessage("Grüße", BODY, f"shop@{DOMAIN}", [f"Ada <ada@{DOMAIN}>"], bcc=[f"bob@{DOMAIN}"])
    message.attach("large.bin", content := bytes(range(256)) * 4_000)
    message.send()

    run_jobs(raise_errors=True)

    mailboxes = postfix.take_messages()
    assert mailboxes.keys() == {"ada", "bob"}
    for [received] in mailboxes.values():
        assert (received["Subject"], received.get_body().get_content()) == ("Grüße", BODY)
        assert [each.get_content() for each in received.iter_attachments()] == [content]


def test_30_recipients_take_two_round_trips_only_with_pipelining(postfix, port, round_trips):
    for _ in range(3):
        send(*READERS[:30])

    run_jobs(raise_errors=True)

    assert len(round_trips) == 3 * (2 if port == postfix.ports["pipelining"] else 33)
    assert copies(postfix) == dict.fromkeys(READERS[:30], 3)


def test_more_recipients_than_it_takes_at_once_get_one_copy_each(postfix):
    send(*READERS)

    run_jobs(raise_errors=True)

    assert (copies(postfix), statuses()) == (dict.fromkeys(READERS, 1), ["done"])


@pytest.mark.parametrize("step", [0, 2], ids=["first", "spread"])
def test_more_unknown_addresses_than_it_tolerates_keep_nobody_from_the_message(postfix, step):
    everyone, unknown = READERS.copy(), [f"unknown{index}" for index in range(25)]
    for index, name in enumerate(unknown):
        everyone.insert(step * index, name)
    send(*everyone)

    run_jobs()

    job = mail_jobs().get()
    assert (copies(postfix), job.status, job.attempts) == (dict.fromkeys(READERS, 1), "failed", 1)
    assert sorted(refused_addresses()) == sorted(f"{name}@{DOMAIN}" for name in unknown)


def test_a_retry_leaves_out_those_who_were_accepted_or_refused(postfix):
    send("ada", "unknown", "grey")
    run_jobs()

    mail_jobs().run_now()
    run_jobs()

    job, dead_letter = mail_jobs()
    assert (copies(postfix), statuses(), job.attempts) == ({"ada": 1}, ["pending", "failed"], 2)
    assert "450 4.7.1" in job.last_error and job.last_error.endswith(f"(for grey@{DOMAIN})")
    assert "550 5.1.1" in dead_letter.last_error and dead_letter.last_error.endswith(f"(for unknown@{DOMAIN})")


@pytest.mark.parametrize(
    ("refused", "reply"),
    [
        (lambda: send("unknown", "gone"), "550 5.1.1"),
        (lambda: send("ada", sender="spam"), "Sender address rejected"),
        (lambda: send("ada", body="forbidden"), "550 5.7.1 message content rejected"),
        (lambda: mail.send_mail("Hello", BODY, f"shop@{DOMAIN}", ["ada@elsewhere.test"]), "Relay access denied"),
    ],
    ids=["all recipients", "sender", "content", "relay"],
)
def test_a_refused_message_is_a_dead_letter_and_affects_no_other(postfix, refused, reply):
    send("bob")
    refused()
    send("bob")

    run_jobs()

    assert (copies(postfix), statuses()) == ({"bob": 2}, ["done", "failed", "done"])
    assert reply in mail_jobs()[1].last_error


@pytest.mark.django_db(transaction=True)
def test_a_worker_sends_a_mailing_once_to_everyone(postfix, port, start_worker):
    mail.send_mass_mail([("News", BODY, f"shop@{DOMAIN}", [f"{name}@{DOMAIN}"]) for name in READERS])
    variables = {
        "DJANGO_SETTINGS_MODULE": "tests.contrib.mail.site.settings",
        "MAIL_SETTINGS": json.dumps(mail_settings(port)),
    }

    assert start_worker("--burst", "--concurrency=4", **variables).wait() == 0

    assert (copies(postfix), set(statuses())) == (dict.fromkeys(READERS, 1), {"done"})
