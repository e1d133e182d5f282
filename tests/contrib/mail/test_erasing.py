"""The steps in docs/howto/erasure.md that erase a person's queued email."""

import pytest
from django.core.mail import send_mail

from django_pgqueue.testing import run_jobs
from tests.support.repository.documents import Procedure

from .helpers import ADA, BOB, stored_messages

pytestmark = pytest.mark.django_db(transaction=True)


def test_only_the_persons_messages_are_erased(smtp, pgqueue):
    for recipients in (["ann@example.com"], ["Ann <ann@example.com>", BOB], ["joann@example.com", ADA]):
        send_mail("Hello", "Hello", None, recipients)
    steps = Procedure("howto/erasure.md", "Erase the jobs")
    commands = steps.code("pgqueue cancel").replace("customer_id=42", steps.code("recipients="))

    for line in commands.splitlines():
        pgqueue(*line.split()[3:])

    assert stored_messages() == 1
    run_jobs()
    assert smtp.recipients == ["joann@example.com", ADA]
