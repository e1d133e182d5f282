"""A backoff function decides by the delivering backend's own exception, whatever is stored in its place."""

import smtplib

import pytest
from django.core import mail
from django.test.utils import override_settings

from django_pgqueue.exceptions import original_of, reported_instead_of
from django_pgqueue.testing import run_jobs
from tests.support.servers.smtp import HANG, HANG_UP

from .helpers import ADA, GONE, mail_jobs, mail_settings, statuses

pytestmark = pytest.mark.django_db


@pytest.fixture
def seen(settings):
    """The classes that the backend's function has got. It ends the retries."""
    seen = []
    options = settings.TASKS["default"].get("OPTIONS", {}) | {"BACKOFF": lambda error, result: seen.append(type(error))}
    settings.TASKS = settings.TASKS | {"default": settings.TASKS["default"] | {"OPTIONS": options}}
    return seen


def test_a_function_can_end_the_retries_after_the_backends_timeout(smtp, seen):
    smtp.replies["greeting"] = HANG

    with override_settings(**mail_settings(smtp.port, timeout=0.05)):
        mail.send_mail("Hello", "Hello", None, [ADA])
        run_jobs()

    assert (seen, statuses()) == ([smtplib.SMTPServerDisconnected], ["failed"])
    assert mail_jobs().get().last_error.startswith("TimeoutError: The mail server isn't answering.")


@pytest.mark.usefixtures("with_and_without_pipelining")
@pytest.mark.parametrize("others", [[], [GONE]])
def test_a_refused_recipient_does_not_hide_a_hangup_after_the_content(smtp, seen, others):
    smtp.replies["."] = HANG_UP
    mail.send_mail("Hello", "Hello", None, [ADA, *others])

    run_jobs()

    assert (seen, statuses()[0]) == ([smtplib.SMTPServerDisconnected], "failed")


def test_the_original_is_known_after_several_replacements():
    original = KeyError()

    assert original_of(reported_instead_of(reported_instead_of(original, TimeoutError()), OSError())) is original
