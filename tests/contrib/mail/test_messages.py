"""A queued message reaches the server as Django's SMTP backend would have sent it."""

import re
from datetime import UTC, date, datetime
from decimal import Decimal
from email.message import MIMEPart
from enum import Enum
from uuid import UUID

import pytest
from django.core import mail
from django.core.mail.backends import smtp as django_smtp
from django.test.utils import override_settings
from django.utils import timezone, translation
from django.utils.safestring import mark_safe

from django_pgqueue.contrib.mail import EmailBackend
from django_pgqueue.testing import run_jobs
from tests.support.helpers import run_sql

from .helpers import ADA, APP, BOB, SMTP, USES_MAILERS, mail_jobs, mail_settings, readers, statuses, stored_messages

pytestmark = pytest.mark.django_db

IMAGE = b"\x89PNG\r\n" + bytes(range(256))


class Html(mail.EmailMessage):
    content_subtype = "html"
    template_id = "offer"


class Archived(mail.EmailMessage):
    def recipients(self):
        return [*super().recipients(), "archive@example.com"]


class Signed(mail.EmailMultiAlternatives):
    """Renders with an object that can't be stored."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.sign = lambda: "v=1; " + "signature " * 20 + "end"

    def message(self, **options):
        mime = super().message(**options)
        mime["X-Signature"] = self.sign()
        return mime


def offer(cls=mail.EmailMultiAlternatives, **attributes):
    message = cls("Grüße", "Hello 🙂\n.\nFrom here", to=[ADA, BOB])
    vars(message).update(attributes)
    return message


def with_file(*attachment, cls=mail.EmailMultiAlternatives):
    message = offer(cls)
    message.attach(*attachment)
    return message


def inline_image():
    part = MIMEPart()
    part.set_content(IMAGE, "image", "png", disposition="inline", cid="<logo>", filename="Grüße.png")
    return part


MESSAGES = {
    "plain": lambda: offer(mail.EmailMessage),
    "HTML body": lambda: offer(content_subtype="html", body=mark_safe("<p>Hello</p>")),
    "alternative": lambda: mail.EmailMultiAlternatives(to=[ADA], alternatives=[("<p>Hello</p>", "text/html")]),
    "binary alternative": lambda: offer(alternatives=[mail.EmailAlternative(b"\xff", "application/pdf")]),
    "ignored alternative": lambda: offer(mail.EmailMessage, alternatives=[("<p>Draft</p>", "text/html")]),
    "all addresses": lambda: offer(cc=["c@example.com"], bcc=["b@example.com"], reply_to=["r@example.com"]),
    "non-ASCII names": lambda: offer(to=['"Müller, Zoë" <zoe@bücher.example>'], from_email="茶 <tea@example.com>"),
    "headers": lambda: offer(extra_headers={"List-Unsubscribe": "<mailto:u@example.com>", "To": "all@example.com"}),
    "encoding": lambda: offer(encoding="iso-8859-1", body="naïve"),
    "NUL": lambda: offer(body="a\0b"),
    "binary file": lambda: with_file("Grüße.pdf", bytes(range(256))),
    "text file": lambda: with_file("a.csv", "naïve"),
    "text file in Latin-1": lambda: with_file("a.txt", "naïve".encode("latin-1")),
    "inline image": lambda: with_file(inline_image()),
    "attached message": lambda: with_file("a.eml", offer(), "message/rfc822"),
    "class attribute": lambda: offer(Html),
    "own recipients": lambda: offer(Archived),
    "own rendering": lambda: with_file(inline_image(), cls=Signed),
}


def without_generated_values(received):
    content = re.sub(rb"={15}\d+==", b"", received.content)
    return received._replace(content=re.sub(rb"(?m)^(Date|Message-ID):\s+.*", rb"\1", content))


def djangos_backend():
    return mail.mailers["smtp"] if USES_MAILERS else mail.get_connection(SMTP)


@pytest.mark.parametrize("kind", MESSAGES)
def test_a_queued_message_arrives_unchanged(smtp, kind):
    assert (MESSAGES[kind]().send(), smtp.sessions) == (1, 0)

    run_jobs(raise_errors=True)

    djangos_backend().send_messages([MESSAGES[kind]()])
    queued, direct = map(without_generated_values, smtp.received)
    assert queued == direct
    assert stored_messages() == 0


def test_a_subclass_that_signs_its_message_has_it_sent_byte_for_byte(smtp, monkeypatch):
    message = with_file(inline_image(), cls=Signed)
    message.extra_headers = {"Date": "Tue, 01 Jan 2030 00:00:00 +0000", "Message-ID": "<1@example.com>"}
    monkeypatch.setattr("random.randrange", lambda *limits: 7)  # for the boundary

    message.send()
    run_jobs(raise_errors=True)

    djangos_backend().send_messages([message])
    assert smtp.received[0] == smtp.received[1]


def test_a_message_keeps_its_own_id_and_date(smtp):
    offer(extra_headers={"message-id": "<1@example.com>", "date": "Tue, 01 Jan 2030 00:00:00 +0000"}).send()

    run_jobs(raise_errors=True)

    message = smtp.received[0].message
    assert (message.get_all("Message-ID"), message["Date"].datetime.year) == (["<1@example.com>"], 2030)


def test_the_date_is_that_of_queueing(smtp, monkeypatch):
    queued_at = "Tue, 01 Jan 2030 00:00:00 +0000"
    with monkeypatch.context() as patch:
        patch.setattr(f"{APP}.serialization.format_datetime", lambda now: queued_at)
        offer().send()

    run_jobs()

    assert smtp.received[0].message["Date"] == queued_at


def test_a_lazy_subject_keeps_the_senders_language(smtp):
    with translation.override("de"):
        offer(subject=translation.gettext_lazy("Monday")).send()

    run_jobs(raise_errors=True)

    assert smtp.received[0].message["Subject"] == "Montag"


def test_a_message_is_stored_as_it_was_when_it_was_sent(smtp):
    message = offer()
    for address in (ADA, BOB):
        message.to = [address]
        message.send()

    run_jobs(raise_errors=True)

    assert smtp.recipients == [ADA, BOB]
    assert len({each.message["Message-ID"] for each in smtp.received}) == 2


def test_extra_attributes_reach_the_delivering_backend():
    values = {"price": Decimal("1.50"), "day": date(2030, 1, 1), 7: (UUID(int=1), b"\xff", None), "dict": {"a": []}}
    message = offer(Html, merge_data={ADA: values}, send_at=datetime(2030, 1, 1, tzinfo=UTC), categories=["offers"])

    EmailBackend().send_messages([message])
    run_jobs(raise_errors=True)

    [sent] = mail.outbox
    for name in ("merge_data", "send_at", "categories", "template_id", "content_subtype", "extra_headers"):
        assert getattr(sent, name) == getattr(message, name)


def test_a_day_to_send_at_is_in_the_senders_time_zone():
    with timezone.override("Asia/Tokyo"):
        EmailBackend().send_messages([offer(send_at=date(2030, 1, 2))])

    run_jobs(raise_errors=True)

    assert mail.outbox[0].send_at == datetime(2030, 1, 1, 15, tzinfo=UTC)


@pytest.mark.parametrize(("cls", "name"), [(Html, "merge_data"), (mail.EmailMessage, "personalizations")])
def test_a_value_that_cannot_be_stored_is_refused(smtp, cls, name):
    with pytest.raises(TypeError, match=f"attribute '{name}' contains .* type object.*with the delivering backend"):
        offer(cls, **{name: {ADA: object()}}).send()

    assert (smtp.sessions, mail_jobs().count(), stored_messages()) == (0, 0, 0)


@pytest.mark.parametrize(
    "attributes",
    [
        {"subject": "Two\nlines"},
        {"extra_headers": {"X-Note": "a\r\nBcc: eve@example.com"}},
        {"to": ["ada@example.com, eve@example.com"]},
        {"bcc": ["ada@example.com\nRCPT TO:<eve@example.com>"]},
        {"bcc": ["ada@"]},
        {"from_email": "a@b@c"},
    ],
    ids=str,
)
def test_an_invalid_header_or_address_raises_in_the_caller_as_in_django(smtp, attributes):
    with pytest.raises(ValueError):
        djangos_backend().send_messages([offer(**attributes)])

    with pytest.raises(ValueError):
        EmailBackend(fail_silently=True).send_messages([offer(**attributes)])

    assert (mail_jobs().count(), stored_messages()) == (0, 0)


def test_a_message_without_recipients_is_not_queued():
    assert EmailBackend().send_messages([offer(to=[]), offer()]) == mail_jobs().count() == 1


@pytest.mark.parametrize("name", ["to", "cc", "bcc"])
def test_a_non_ascii_local_part_raises_in_the_caller(smtp, name):
    with pytest.raises(ValueError, match=r"zoë@example\.com.*non-ASCII"):
        offer(**{name: [ADA, "zoë@example.com"]}).send()

    assert statuses() == []


class WithUTF8(django_smtp.EmailBackend):
    def _send(self, message):
        raise NotImplementedError


def test_a_backend_that_sends_in_its_own_way_may_take_a_non_ascii_local_part(smtp):
    with override_settings(**mail_settings(smtp.port, f"{__name__}.WithUTF8")):
        offer(bcc=["zoë@example.com"]).send()

    assert statuses() == ["pending"]


class TestLimits:
    def test_too_many_recipients_are_refused_before_anything_is_rendered_or_stored(self, smtp, monkeypatch):
        monkeypatch.delattr(mail.EmailMessage, "message")

        with pytest.raises(ValueError, match="has 10,001 recipients, and the limit is 10,000"):
            EmailBackend(fail_silently=True).send_messages([offer(), offer(bcc=readers(9_999))])

        assert statuses() == []

    @pytest.mark.system
    def test_the_most_recipients_fit_in_a_job_although_their_addresses_are_long(self):
        everyone = [f"{number:060}@{'a' * 30}.example" for number in range(10_000)]

        EmailBackend().send_messages([offer(to=[], bcc=everyone)])
        run_jobs(raise_errors=True)

        assert mail.outbox[0].recipients() == everyone

    @pytest.mark.parametrize(
        "large",
        [
            lambda: offer(body="ü" * 101),
            lambda: offer(alternatives=[mail.EmailAlternative("a" * 201, "text/html")]),
            lambda: with_file("a.bin", bytes(201)),
            lambda: with_file(inline_image()),
            lambda: with_file("a.eml", offer(body="a" * 201), "message/rfc822"),
        ],
        ids=["body", "alternative", "file", "inline image", "attached message"],
    )
    def test_each_part_counts_toward_the_size(self, smtp, monkeypatch, large):
        monkeypatch.setattr(f"{APP}.validation.MAX_BYTES", 200)

        with pytest.raises(ValueError, match=r"have \d+ bytes, and the limit is 200\."):
            large().send()

        assert (offer(body="a" * 200).send(), statuses()) == (1, ["pending"])


Account = Enum("Account", "acme")


class WithClassAttribute(mail.EmailMessage):
    account = Account.acme


class WithPrivateClassAttribute(mail.EmailMessage):
    _account = "acme"


class WithProperty(mail.EmailMessage):
    account = property(lambda self: "acme")


class ByAccount(django_smtp.EmailBackend):
    def send_messages(self, messages):
        self.account = getattr(messages[0], "account", None) or getattr(messages[0], "_account", "default")
        return super().send_messages(messages)


@pytest.mark.parametrize(
    "message",
    [
        lambda: offer(Html, account=Account.acme),
        lambda: offer(_account="acme"),
        lambda: offer(WithClassAttribute),
        lambda: offer(WithPrivateClassAttribute),
        lambda: offer(WithProperty),
    ],
    ids=["object", "private", "class attribute", "private class attribute", "property"],
)
def test_a_dropped_attribute_fails_the_job_only_if_the_backend_reads_it(smtp, message):
    with override_settings(**mail_settings(smtp.port, f"{__name__}.ByAccount")):
        message().send()
        offer(to=["eve@example.com"]).send()
        run_jobs()
    assert (statuses(), smtp.recipients) == (["failed", "done"], ["eve@example.com"])
    assert "account' was read" in mail_jobs().first().last_error

    mail_jobs().requeue()
    run_jobs(raise_errors=True)

    assert smtp.recipients == ["eve@example.com", ADA, BOB]


class WithoutAccount(mail.EmailMessage):
    _account = None


@pytest.mark.parametrize(
    ("message", "status"),
    [
        (lambda: offer(WithoutAccount), "done"),
        (lambda: offer(WithPrivateClassAttribute, _account=None), "done"),
        (lambda: offer(WithoutAccount, _account="acme"), "failed"),
    ],
    ids=["in the class", "in the instance", "overridden"],
)
def test_a_private_attribute_that_is_none_keeps_no_message_back(smtp, message, status):
    with override_settings(**mail_settings(smtp.port, f"{__name__}.ByAccount")):
        message().send()
        run_jobs()

    assert (statuses(), smtp.recipients) == ([status], [ADA, BOB] if status == "done" else [])


# Release 0.21.0 stored this on Django 5.2, where a message could choose its multipart types.
STORED_ON_DJANGO_52 = (
    '{"attributes": {"alternative_subtype": "parallel", "alternatives": [{"tuple": ["<img src=cid:logo>", "text/htm'
    'l"]}], "attachments": [{"mime": {"bytes": "Q29udGVudC1UeXBlOiBpbWFnZS9wbmcKTUlNRS1WZXJzaW9uOiAxLjAKQ29udGVudC1'
    'UcmFuc2Zlci1FbmNvZGluZzogYmFzZTY0CkNvbnRlbnQtSUQ6IDxsb2dvPgoKaVZCT1J3PT0K"}}], "bcc": [], "body": "Hello", "cc'
    '": [], "extra_headers": {"dict": []}, "from_email": "shop@example.com", "mixed_subtype": "related", "reply_to"'
    ': [], "subject": "Offer", "to": ["ada@example.com"]}, "recipients": ["ada@example.com"], "headers": {"Date": "'
    'Fri, 08 Jan 2027 10:11:08 +0000", "Message-ID": "<179940306879.23664.2395830290285611228@shop.example>"}, "ren'
    'dered": null}'
)


def test_a_message_that_was_queued_on_django_52_keeps_its_multipart_types(smtp):
    offer().send()
    run_sql("UPDATE django_pgqueue_mail_message SET data = %s", [STORED_ON_DJANGO_52])

    run_jobs(raise_errors=True)

    parts = list(smtp.received[0].message.walk())
    assert [part.get_content_type() for part in parts] == [
        *("multipart/related", "multipart/parallel"),
        *("text/plain", "text/html", "image/png"),
    ]
    assert (smtp.recipients, parts[-1]["Content-ID"], parts[-1].get_content()) == ([ADA], "<logo>", b"\x89PNG")
