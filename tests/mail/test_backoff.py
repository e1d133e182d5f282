"""A backoff function decides by the delivering backend's own exception, whatever is stored in its place."""

import smtplib

import pytest
from django.core import mail
from django.test.utils import override_settings

from django_pgqueue.exceptions import original_of, reported_instead_of
from django_pgqueue.testing import run_jobs
from tests.support.smtp import HANG

from .helpers import ADA, mail_jobs, mail_settings, statuses

pytestmark = pytest.mark.django_db


def test_a_function_can_end_the_retries_after_the_backends_timeout(smtp, settings):
    smtp.replies["greeting"], seen = HANG, []
    options = settings.TASKS["default"].get("OPTIONS", {}) | {"BACKOFF": lambda error, result: seen.append(type(error))}
    tasks = settings.TASKS | {"default": settings.TASKS["default"] | {"OPTIONS": options}}

    with override_settings(TASKS=tasks, **mail_settings(smtp.port, timeout=0.05)):
        mail.send_mail("Hello", "Hello", None, [ADA])
        run_jobs()

    assert (seen, statuses()) == ([smtplib.SMTPServerDisconnected], ["failed"])
    assert mail_jobs().get().last_error.startswith("TimeoutError: The mail server isn't answering.")


def test_the_original_is_known_after_several_replacements():
    original = KeyError()

    assert original_of(reported_instead_of(reported_instead_of(original, TimeoutError()), OSError())) is original
