"""A stored message is built with cached headers, and must still be exactly what Django builds."""

import email.policy
import pickle
import random
import re
from email.headerregistry import HeaderRegistry
from email.message import MIMEPart

import pytest
from django.core.mail import EmailMultiAlternatives

from django_pgqueue.contrib.mail import serialization

TEXTS = ["News", "news", "Grüße aus Köln " * 8, "a long line " * 60, "=?utf-8?q?encoded?=", ""]
ADDRESSES = ["ann@example.com", "Ann@example.com", '"Lee, Ann" <ann@example.com>', "Jörg <j@bücher.example>"]
BOUNDARY = re.compile(rb"={15}\d+==")


def random_message(choose):
    message = EmailMultiAlternatives(
        choose.choice(TEXTS),
        choose.choice(TEXTS),
        choose.choice(ADDRESSES),
        choose.sample(ADDRESSES, 2),
        cc=choose.sample(ADDRESSES, choose.randrange(2)),
        headers={choose.choice(["X-Tag", "x-tag"]): choose.choice(TEXTS)},
    )
    if choose.random() < 0.5:
        message.attach_alternative("<p>News</p>", "text/html")
    if choose.random() < 0.5:
        message.attach(choose.choice(["a.txt", "ä.bin"]), b"\xff", "application/octet-stream")
    return message


@pytest.mark.parametrize("policy", [email.policy.SMTP, email.policy.SMTPUTF8, email.policy.default])
def test_messages_that_share_headers_have_the_bytes_that_django_gives_them(policy):
    choose = random.Random(1)
    for _ in range(15):
        original = random_message(choose)
        stored = serialization.load(serialization.dump(original))
        original.extra_headers = stored._fixed_headers | original.extra_headers

        found, expected = (BOUNDARY.sub(b"", each.message(policy=policy).as_bytes()) for each in (stored, original))

        assert found == expected


def test_a_backend_gets_its_own_policy_and_cannot_change_the_next_message():
    original = EmailMultiAlternatives("News", "Text", to=["ann@example.com"], alternatives=[("<p>", "text/html")])
    original.attach(MIMEPart(email.policy.HTTP))
    stored = serialization.load(serialization.dump(original))

    first = stored.message(policy=email.policy.SMTP)
    first.replace_header("Subject", "Changed")

    assert [part.policy for part in first.walk()] == [email.policy.SMTP] * 4 + [email.policy.default]
    assert pickle.loads(pickle.dumps(first))["Subject"] == "Changed"
    assert (stored.message(policy=email.policy.SMTP)["Subject"], stored.extra_headers) == ("News", {})


def test_a_backends_own_header_factory_parses_every_header():
    class Recording(HeaderRegistry):
        def __call__(self, name, value):
            names.append(name)
            return super().__call__(name, value)

    names, stored = [], serialization.load(serialization.dump(EmailMultiAlternatives("News")))
    policy = email.policy.SMTP.clone(header_factory=Recording())

    stored.message(policy=policy), stored.message(policy=policy)

    assert names.count("Subject") == 2


def test_the_stored_message_id_replaces_one_that_a_backend_adds():
    stored = serialization.load(serialization.dump(EmailMultiAlternatives("News")))
    stored.extra_headers["message-id"] = "<another@example.com>"

    assert stored.message().get_all("Message-ID") == [stored._fixed_headers["Message-ID"]]
