"""*Dead letters* separates the replies of a mail server, for queued messages and for a task's own."""

import pytest
from django.core.mail import send_mail

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST
from tests.support.app.smtp_tasks import send_directly

pytestmark = pytest.mark.django_db(transaction=True)

REPLIES = {
    "gone@example.com": "550 5.1.1 <gone@example.com>: User unknown",
    "left@example.com": "550 5.1.1 <left@example.com>: User unknown",
    "full@example.com": "550 5.2.2 Quota exceeded",
}


@pytest.mark.parametrize("is_queued", [True, False])
def test_an_unknown_user_and_a_full_mailbox_are_separate_causes(smtp, admin_client, is_queued):
    smtp.replies |= REPLIES
    for address in REPLIES:
        send_mail("Hi", "Hello", None, [address]) if is_queued else send_directly.enqueue(smtp.port, address)
    run_jobs()

    unknown, full = admin_client.get(f"{LIST}dead-letters/").context["groups"]

    assert (unknown.jobs, full.jobs, Job.objects.filter(status="failed").count()) == (2, 1, 3)
    assert "User unknown" in unknown.message and "Quota exceeded" in full.message
    assert admin_client.get(f"{LIST}{full.query}").context["cl"].result_count == 1
