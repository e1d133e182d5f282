"""The manual's email backend never changes a message. ``test_patterns.py`` runs it with real workers and SMTP."""

import re
from datetime import UTC, datetime
from email.message import MIMEPart
from email.mime.text import MIMEText
from types import SimpleNamespace

import django
import pytest
from django.contrib.auth.forms import PasswordResetForm
from django.core import mail
from django.utils import translation
from django.utils.safestring import mark_safe

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.examples import PACKAGE
from tests.support.examples import shop as shop

pytestmark = pytest.mark.django_db

TO = ["ada@example.com", "bob@example.com"]


class Templated(mail.EmailMultiAlternatives):
    template_id = "offer"


class Archived(mail.EmailMessage):
    def recipients(self):
        return [*super().recipients(), "archive@example.com"]


def offer(cls=mail.EmailMultiAlternatives, **attributes):
    message = cls("Grüße", "Hello 🙂", to=TO)
    vars(message).update(attributes)
    return message


def with_file(*attachment):
    message = offer()
    message.attach(*attachment)
    return message


def mime_object():
    """Return a part with three headers, which can be unpacked like an ordinary attachment."""
    if django.VERSION < (6, 0):
        return MIMEText("Hello")
    part = MIMEPart()
    part.set_content("Hello", cid="<logo>")
    return part


def delivered(message):
    """Return the envelope, headers and parts, without the values that are generated for each delivery."""
    headers, _, body = re.sub(rb"={15}\d+==", b"", message.message().as_bytes()).partition(b"\n\n")
    lines = re.sub(rb"(?m)^(Date|Message-ID):\s+.*", rb"\1", headers).splitlines()
    return message.from_email, message.recipients(), sorted(lines), body


STORABLE = {
    "plain": lambda: offer(mail.EmailMessage),
    "HTML body": lambda: offer(content_subtype="html", body=mark_safe("<p>Hello</p>")),
    "alternative": lambda: mail.EmailMultiAlternatives(to=TO, alternatives=[("<p>Hello</p>", "text/html")]),
    "all addresses": lambda: offer(cc=["c@example.com"], bcc=["b@example.com"], reply_to=["r@example.com"]),
    "headers": lambda: offer(extra_headers={"List-Unsubscribe": "<mailto:u@example.com>", "To": "all@example.com"}),
    "own ID": lambda: offer(extra_headers={"message-id": "<1@example.com>"}),
    "binary file": lambda: with_file("a.pdf", bytes(range(256))),
    "text file": lambda: with_file("a.csv", "naïve"),
    "text file in Latin-1": lambda: with_file("a.txt", "naïve".encode("latin-1")),
    "string of another type": lambda: with_file("a.json", '"naïve"'),
}
UNSTORABLE = {
    "extra attribute": lambda: offer(merge_data={}),
    "class attribute": lambda: offer(Templated),
    "method": lambda: offer(Archived),
    "encoding": lambda: offer(encoding="utf-16"),
    "ignored alternative": lambda: offer(mail.EmailMessage, alternatives=[("<p>Draft</p>", "text/html")]),
    "binary alternative": lambda: offer(alternatives=[(b"\xff", "application/pdf")]),
    "the template's sender": lambda: offer(from_email=None),
    "the template's body": lambda: offer(body=None),
    "datetime header": lambda: offer(extra_headers={"Date": datetime(2030, 1, 1, tzinfo=UTC)}),
    "MIME object": lambda: with_file(mime_object()),
    "attached message": lambda: with_file("a.eml", offer(), "message/rfc822"),
    "NUL": lambda: offer(body="\0"),
    "surrogate": lambda: offer(body="\udcff"),
}


class TestEmailBackend:
    document = "howto/email.md"

    @pytest.fixture
    def sent(self, shop, settings):
        """Install the backend, and return the messages that it hands to the real one."""
        sent = []
        shop.mail.smtp = lambda: SimpleNamespace(send_messages=lambda messages: sent.extend(messages) or len(messages))
        if django.VERSION >= (6, 1):
            settings.MAILERS = {"default": {"BACKEND": f"{PACKAGE}.mail.QueueBackend"}}
        else:
            settings.EMAIL_BACKEND = f"{PACKAGE}.mail.QueueBackend"
        return sent

    @pytest.mark.parametrize("kind", STORABLE)
    def test_an_ordinary_message_is_queued_and_arrives_unchanged(self, sent, kind):
        assert (STORABLE[kind]().send(), sent) == (1, [])

        run_jobs(raise_errors=True)

        assert [delivered(each) for each in sent] == [delivered(STORABLE[kind]())]

    @pytest.mark.parametrize("kind", UNSTORABLE)
    def test_any_other_message_is_sent_directly(self, sent, kind):
        message = UNSTORABLE[kind]()

        assert message.send() == 1
        assert (sent, Job.objects.count()) == ([message], 0)

    def test_djangos_own_messages_are_queued(self, sent, admin_user):
        form = PasswordResetForm({"email": admin_user.email})
        assert form.is_valid()

        form.save(domain_override="shop.example", email_template_name="registration/password_reset_subject.txt")
        mail.send_mail("Hello", "Hello", None, TO)
        mail.send_mail("Hello", "Hello", None, TO, html_message="<p>Hello</p>")
        mail.send_mass_mail([("Hello", "Hello", None, TO)] * 2)

        assert sent == []
        assert len(run_jobs(raise_errors=True)) == len(sent) == 5

    def test_a_lazy_subject_keeps_the_senders_language(self, sent):
        with translation.override("de"):
            offer(subject=translation.gettext_lazy("Monday")).send()

        assert len(run_jobs(raise_errors=True)) == 1
        assert sent[0].subject == "Montag"

    @pytest.mark.parametrize("sender", ["errors@example.com", "shop@example.com"])
    @pytest.mark.parametrize(("setting", "send"), [("ADMINS", mail.mail_admins), ("MANAGERS", mail.mail_managers)])
    def test_an_error_report_is_sent_directly(self, sent, settings, sender, setting, send):
        settings.SERVER_EMAIL, settings.DEFAULT_FROM_EMAIL = sender, "shop@example.com"
        setattr(settings, setting, TO if django.VERSION >= (6, 0) else [("Ada", TO[0])])

        send("Error", "Traceback")

        assert (len(sent), Job.objects.count()) == (1, 0)

    @pytest.mark.parametrize(
        ("subject", "recipients"),
        [("Reset", TO[1:]), ("Reset", TO[:1]), ("[Django] Offer", TO[1:]), ("[Django] Offer", TO)],
        ids=["customer", "admin", "prefix", "customer and admin"],
    )
    def test_other_mail_is_queued_if_error_reports_have_the_same_sender(self, sent, settings, subject, recipients):
        settings.SERVER_EMAIL = settings.DEFAULT_FROM_EMAIL = "shop@example.com"
        settings.ADMINS = TO[:1] if django.VERSION >= (6, 0) else [("Ada", TO[0])]

        mail.send_mail(subject, "Hello", None, recipients)

        assert (sent, Job.objects.count()) == ([], 1)

    def test_an_invalid_header_is_reported_to_the_caller(self, sent):
        with pytest.raises(ValueError, match="Header values"):
            offer(subject="Two\nlines").send()

        assert (sent, Job.objects.count()) == ([], 0)

    def test_a_message_stored_by_the_earlier_recipe_is_sent(self, sent, shop):
        data = {"to": TO, "alternatives": [], "subtype": "plain", "files": [["a.txt", "SGk=", "text/plain"]]}

        shop.mail.send_email.call(shop.models.OutgoingEmail.objects.create(data=data).pk)

        assert sent[0].attachments == [("a.txt", "Hi", "text/plain")]
