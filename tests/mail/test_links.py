"""A refusal that quotes a link of the message keeps only its site."""

from email.message import MIMEPart
from urllib.parse import quote

import pytest
from django.core import mail
from django.core.mail.backends.base import BaseEmailBackend
from django.test.utils import override_settings

from django_pgqueue import Cancel, Fail, Retry, Snooze, Unavailable
from django_pgqueue.testing import run_jobs
from tests.support.admin_pages import LIST, OVERVIEW, page_of
from tests.support.helpers import run_sql

from .helpers import ADA, GONE, GREY, LINK, mail_jobs, mail_settings, statuses

pytestmark = pytest.mark.django_db

SECRET, HELP = "a-secret-token", "https://filter.example/help/?page=listed"


def stored_rows():
    tables = ("job", "jobattempt")
    return str([run_sql(f"SELECT row::text FROM django_pgqueue_{table} AS row") for table in tables])


def error_for(message):
    message.send()
    run_jobs()
    return mail_jobs().last().last_error


def reset(*recipients):
    return mail.EmailMessage("Reset", f"Open <{LINK}>.", to=recipients or [ADA])


@pytest.mark.parametrize(
    ("step", "code", "recipients"),
    [(".", 554, [ADA]), (".", 451, [ADA]), (GONE, 550, [ADA, GREY, GONE])],
    ids=["permanent", "temporary", "separate dead letter"],
)
def test_no_row_page_or_log_has_the_link(smtp, viewer, pgqueue, caplog, step, code, recipients):
    smtp.replies[step] = f"{code} 5.7.1 Spam URL: {LINK} See {HELP}"

    error = error_for(reset(*recipients))

    pages = [viewer.get(url).text for url in (OVERVIEW, LIST, f"{LIST}dead-letters/", *map(page_of, mail_jobs()))]
    shown = [pgqueue("show", str(job.pk)) for job in mail_jobs()]
    assert [text for text in (*pages, *shown, stored_rows(), caplog.text) if SECRET in text] == []
    assert f"{code} 5.7.1 Spam URL: https://shop.example/... See {HELP}" in error


@pytest.mark.parametrize(
    ("quoted", "kept"),
    [
        (LINK.removeprefix("https://"), "shop.example/..."),
        (LINK.upper(), "HTTPS://SHOP.EXAMPLE/..."),
        (f"'{LINK}', <{LINK}>", "'https://shop.example/...', <https://shop.example/...>"),
        (f"https://shop.example:8000?token={SECRET}", "https://shop.example:8000/..."),
        (f"https://filter.example/?url={LINK}", "https://filter.example/?url=https://shop.example/..."),
        (
            f"https://filter.example/?url={quote(LINK, '')}",
            "https://filter.example/?url=https%3A%2F%2Fshop.example/...",
        ),
    ],
)
def test_it_is_found_however_the_server_quotes_it(smtp, quoted, kept):
    smtp.replies["."] = f"554 Listed: {quoted}"

    assert error_for(reset()).endswith(f"554 Listed: {kept} (for {ADA})")


@pytest.mark.parametrize(
    "text", ["shop.example is listed", "https://help.shop.example/mail", "https://shop.example.net/a", "a@shop.example"]
)
def test_other_sites_and_the_sites_name_are_kept(smtp, text):
    smtp.replies["."] = f"554 {text}"

    assert f"554 {text} (for" in error_for(reset())


class Rendered(mail.EmailMessage):
    def message(self, **options):
        (mime := super().message(**options)).set_content(LINK, cte="base64")
        return mime


def text_part():
    (part := MIMEPart()).set_content(LINK, cte="base64")
    return part


@pytest.mark.parametrize(
    "message",
    [
        lambda: mail.EmailMultiAlternatives(to=[ADA], alternatives=[(f'<a href="{LINK}">', "text/html")]),
        lambda: mail.EmailMessage(to=[ADA], headers={"List-Unsubscribe": f"<{LINK}>"}),
        lambda: mail.EmailMessage(to=[ADA], attachments=[("invite.ics", f"URL:{LINK}", "text/calendar")]),
        lambda: mail.EmailMessage(to=[ADA], attachments=[text_part()]),
        lambda: Rendered(to=[ADA]),
    ],
    ids=["HTML", "header", "attachment", "part", "own rendering"],
)
def test_it_is_found_anywhere_in_the_message(smtp, message):
    smtp.replies["."] = f"554 {LINK}"

    assert "554 https://shop.example/... " in error_for(message())


class Provider(BaseEmailBackend):
    error_class = RuntimeError

    def __init__(self, **options):
        pass

    def send_messages(self, messages):
        raise self.error_class("The provider has refused it.") from ValueError(f"Blocked: {messages[0].body}")


@pytest.mark.parametrize(("error_class", "status"), [(RuntimeError, "pending"), (Fail, "failed")])
def test_a_backends_error_does_not_quote_it_either(smtp, monkeypatch, caplog, error_class, status):
    monkeypatch.setattr(Provider, "error_class", error_class)

    with override_settings(**mail_settings(smtp.port, f"{__name__}.Provider")):
        error = error_for(reset())
        assert statuses() == [status]
        other_error = error_for(mail.EmailMessage(body="No link", to=[ADA]))

    assert SECRET not in stored_rows() + caplog.text
    assert "The provider has refused it." in error
    assert other_error == f"{error_class.__name__}: The provider has refused it."


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (Cancel(), ("cancelled", 1, False)),
        (Unavailable(), ("pending", 0, False)),
        (Snooze("2d"), ("pending", 0, True)),
        (Retry("2d"), ("pending", 1, True)),
    ],
    ids=lambda each: type(each).__name__,
)
def test_the_outcome_that_a_backend_chooses_stays(smtp, monkeypatch, error, outcome):
    monkeypatch.setattr(Provider, "error_class", lambda self, text: error)

    with override_settings(**mail_settings(smtp.port, f"{__name__}.Provider")):
        error_for(reset())

    job = mail_jobs().get()
    assert (job.status, job.attempts, (job.available_at - job.created_at).days > 0) == outcome
    assert SECRET not in stored_rows()
