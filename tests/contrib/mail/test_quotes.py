"""A refusal keeps nothing that it quotes of the message, except ordinary words."""

import json
import random
import re
import string
import uuid
from base64 import b64encode, urlsafe_b64encode
from email.message import MIMEPart
from urllib.parse import quote

import pytest
from django.core import mail
from django.core.mail.backends.base import BaseEmailBackend
from django.test.utils import override_settings

from django_pgqueue import Cancel, Fail, Retry, Snooze, Unavailable
from django_pgqueue.contrib.mail import quotes, serialization
from django_pgqueue.contrib.mail.replies import Reply
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, OVERVIEW, page_of
from tests.support.helpers import run_sql

from .helpers import ADA, GONE, GREY, LINK, TOKEN, mail_jobs, mail_settings, statuses

pytestmark = pytest.mark.django_db

HELP, MASKED_LINK = "https://filter.example/help/?page=listed", "https://shop.example/*****/******-********/"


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
    assert [text for text in (*pages, *shown, stored_rows(), caplog.text) if TOKEN in text] == []
    assert f"{code} 5.7.1 Spam URL: {MASKED_LINK} See {HELP}" in error


def masked(text, body, **attributes):
    message = mail.EmailMessage(body=body, to=["unknown1984@example.com"])
    vars(message).update(attributes)
    return quotes.mask([text], serialization.load(serialization.dump(message)))[text]


def drawn(rng, alphabet, number):
    return "".join(rng.choices(alphabet, k=number))


def signature(rng):
    return urlsafe_b64encode(rng.randbytes(32)).decode().rstrip("=")


SECRETS = {
    "Django's reset token": lambda rng: f"c4{drawn(rng, string.ascii_lowercase, 4)}-{rng.randbytes(16).hex()}",
    "a signed key": signature,
    "allauth's stored key": lambda rng: drawn(rng, string.ascii_lowercase + string.digits, 64),
    "allauth's code": lambda rng: "-".join(drawn(rng, "BCDFGHJKLMNPQRSTVWXZ", 4) for _ in range(2)),
    "digits": lambda rng: drawn(rng, string.digits, rng.randint(4, 8)),
    "groups of digits": lambda rng: " ".join(drawn(rng, string.digits, 3) for _ in range(2)),
    "short groups": lambda rng: "-".join(drawn(rng, string.ascii_uppercase, 3) for _ in range(2)),
    "a UUID": lambda rng: str(uuid.UUID(bytes=rng.randbytes(16))),
}
WORDINGS = {
    "as it is": lambda start, end: start + end,
    "in capitals": lambda start, end: (start + end).upper(),
    "in lowercase": lambda start, end: (start + end).lower(),
    "wrapped": lambda start, end: Reply.of(554, f"{start}\n5.7.1 {end}").text.removeprefix("554 "),
    "wrapped in an exception": lambda start, end: repr(f"{start}\n5.7.1 {end}"),
    "quoted-printable": lambda start, end: f"{start}=\r\n{end}",
    "percent-encoded": lambda start, end: "".join(f"%{ord(each):02X}" for each in start + end),
}


@pytest.mark.parametrize("form", SECRETS)
def test_no_letter_or_digit_of_a_random_secret_is_left_however_it_is_quoted(form):
    rng = random.Random(form)
    for _ in range(40):
        secret = SECRETS[form](rng)
        body = rng.choice(["Enter {}.", "Open https://shop.example/reset/{}/ now", "<b>{}</b>"]).format(secret)
        cut = rng.randrange(1, len(secret))
        for name, wording in WORDINGS.items():
            text = masked(f"554 5.7.1 Listed: [{wording(secret[:cut], secret[cut:])}] See {HELP}", body)

            left = re.fullmatch(rf"554 5\.7\.1 Listed: \[(.*)\] See {re.escape(HELP)}", text, re.DOTALL)[1]
            assert not re.search(r"[^\W_]", re.sub(r"5\.7\.1|\\n|%2D|%5F|%20", "", left)), (secret, name, text)


@pytest.mark.parametrize(
    ("body", "text", "kept"),
    [
        (LINK, f"hxxps://shop[.]example/reset/{TOKEN}", "hxxps://shop[.]example/reset/******-********"),
        (LINK, f"{HELP}&url={quote(LINK, '')}", f"{HELP}&url={quote(MASKED_LINK, '*')}"),
        (LINK, "reset/cz4k1w-5f0... and 0d9b2", "reset/******-***... and 0d9b2"),
        ("QKZW-XTHV", "with qkzw...", "with ****..."),
        ("A1b X2y4", "a1b x2y4", "a1b ****"),
        ("Abcdefghijklmno pqrstuvwxyzabcde", "abcdefghijklmno, pqrstuvwxyzabcde", f"abcdefghijklmno, {'*' * 16}"),
        ("https://shop.example/?code=%224829%22", "code 4829", "code ****"),
        ("您的验证码是4829请勿泄露", "code 4829", "code ****"),
        ("请访问https://shop.example输入4829", "code 4829", "code ****"),
        ("验证码4829已发送至ann@example.com", "code 4829", "code ****"),
        ("请访问https://shop.example输入4829", "https://shop.example输入4829", "https://shop.example******"),
        ("验证码4829已发送至ann@example.com", "4829已发送至ann@example.com", "***********@example.com"),
        ("Päß1", Reply.of(550, "Päß1".encode()).text, f"550 {'*' * 18}"),
        ("Päß1", json.dumps("Päß1"), f'"{"*" * 14}"'),
        ("Code 4829", f"=?utf-8?b?{b64encode(b'Code 4829').decode()}?=", f"=?utf-8?b?{'*' * 12}?="),
        ("https://Xk29fLq8@shop.example/", "https://Xk29fLq8@shop.example/", "https://********@shop.example/"),
        ("ftp://ann:Xk29fLq8@shop.example/", "ftp://ann:Xk29fLq8@shop.example/", "ftp://ann:********@shop.example/"),
        ("eyJhbG.eyJzdW.SflKxw", "eyJhbG.eyJzdW.SflKxw", "******.******.******"),
        ("shop://Xk29fLq8", "shop://Xk29fLq8", "shop://********"),
    ],
)
def test_only_the_quote_is_masked(body, text, kept):
    assert masked(text, body) == kept


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        ("Spam: https://shop.example/l/kqzvmwxp found", "Spam: https://shop.example/*/******** found"),
        ("<SHOP.example:8443/j/abc-defg-hij>", "<SHOP.example:8443/*/***-****-***>"),
        ("https://shop.example?invite=kqzvmwxp", "https://shop.example?******=********"),
        ("url=https%3A%2F%2Fshop.example%2fl%2Fkqzvmwxp", "url=https%3A%2F%2Fshop.example%2f*%2F********"),
        ("See https://example.com/help", "See https://example.com/help"),  # The message has only an address there.
    ],
)
def test_a_token_that_is_spelled_like_a_word_is_masked_in_a_link_to_the_same_site(text, kept):
    assert masked(text, "Join at https://Shop.example/l/kqzvmwxp.") == kept


@pytest.mark.parametrize("code", [482913, uuid.UUID(int=2**128 // 7)])
def test_a_value_for_a_providers_template_is_masked(code):
    assert set(masked(str(code), "", merge_data={ADA: {"code": code}})) <= set("*-")


@pytest.mark.parametrize(
    "text",
    [
        "550 5.1.1 <unknown1984@example.com>: User unknown",
        "550 5.7.1 Ask postmaster@mail24.example, or see https://mail24.example/help",
        "550 5.7.1 Your message's well-known site shop24.example is listed. Try again later",
        "451 4.7.1 Greylisted for 300 seconds",
    ],
)
def test_codes_addresses_hosts_and_ordinary_words_are_kept(text):
    body = """Hello unknown1984@example.com, try our well-known site https://www.shop24.example/shop24 again later.
        Message-ID: POSTMASTER has MAIL24 in the versions 550511 and 451471, from 300 euros."""

    assert masked(text, body) == text


def test_the_message_is_read_once_for_all_refusals_and_not_without_one(smtp, monkeypatch):
    read, texts_of = [], quotes._texts_of
    monkeypatch.setattr(quotes, "_texts_of", lambda message: read.append(message.to) or texts_of(message))
    smtp.replies |= {GONE: f"550 {LINK}", GREY: f"550 Not {LINK}"}

    error_for(reset(ADA))
    error = error_for(reset(GONE, GREY))

    assert (read, error.count(MASKED_LINK)) == ([[GONE, GREY]], 2)


class Rendered(mail.EmailMessage):
    def message(self, **options):
        (mime := super().message(**options)).set_content(LINK, cte="base64")
        return mime


class RenderedHeader(mail.EmailMessage):
    def message(self, **options):
        (mime := super().message(**options))["X-Action"] = f"Öffnen:{LINK}"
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
        lambda: RenderedHeader(to=[ADA]),
    ],
    ids=["HTML", "header", "attachment", "part", "own rendering", "own header"],
)
def test_it_is_found_anywhere_in_the_message(smtp, message):
    smtp.replies["."] = f"554 {LINK}"

    assert f"554 {MASKED_LINK} " in error_for(message())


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

    assert TOKEN not in stored_rows() + caplog.text
    assert "The provider has refused it." in error
    assert other_error == f"{error_class.__name__}: The provider has refused it."


def test_a_backoff_function_still_gets_the_backends_error(smtp, settings):
    seen = []
    options = settings.TASKS["default"].get("OPTIONS", {}) | {"BACKOFF": lambda error, result: seen.append(type(error))}
    tasks = settings.TASKS | {"default": settings.TASKS["default"] | {"OPTIONS": options}}

    with override_settings(TASKS=tasks, **mail_settings(smtp.port, f"{__name__}.Provider")):
        error = error_for(reset())

    assert (seen, statuses()) == ([RuntimeError], ["failed"])
    assert MASKED_LINK in error and TOKEN not in stored_rows()


def test_the_name_of_an_errors_class_is_no_quote():
    message = serialization.load(serialization.dump(mail.EmailMessage(body="A ConnectionRefusedError")))

    with pytest.raises(ConnectionRefusedError), quotes.masking_errors(message):
        raise ConnectionRefusedError("Nobody listens.")


def test_a_member_of_a_group_is_masked():
    message = serialization.load(serialization.dump(reset()))

    with pytest.raises(Retry, match=re.escape(MASKED_LINK)), quotes.masking_errors(message):
        raise ExceptionGroup("Both providers have failed.", [ValueError(LINK)])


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
    assert TOKEN not in stored_rows()
