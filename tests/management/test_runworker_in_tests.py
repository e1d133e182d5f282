"""``call_command("runworker")`` in a project's tests, where it runs jobs in-process, and in scripts."""

import os
import subprocess
import sys

import pytest
from django.core import mail
from django.core.management import CommandError, call_command
from django.db import connections
from django.test import TestCase, TransactionTestCase, override_settings

from django_pgqueue.models import Job
from tests.settings import database_url
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import backend
from tests.support.jobs import enqueue
from tests.support.repository.documents import ROOT


def run_burst(**flags):
    call_command("runworker", burst=True, **flags)


@pytest.mark.filterwarnings("ignore:Django 2028")  # The suite's settings have no MAILERS.
class WorkerInTestsMixin:
    """Tasks see the environment that the test runner and the test set up."""

    def test_mail_arrives_in_outbox(self):
        tasks.ACTS["action"] = lambda: mail.send_mail("Receipt", "Thank you", None, ["reader@example.com"])
        tasks.act.enqueue("action")

        run_burst()

        assert [message.subject for message in mail.outbox] == ["Receipt"]

    @override_settings(DEFAULT_FROM_EMAIL="overridden@example.com")
    def test_overridden_settings_apply(self):
        tasks.ACTS["action"] = lambda: mail.send_mail("Receipt", "Thank you", None, ["reader@example.com"])
        tasks.act.enqueue("action")

        run_burst()

        assert mail.outbox[0].from_email == "overridden@example.com"

    def test_jobs_enqueued_by_jobs_also_run(self):
        tasks.enqueue_next.enqueue(2)

        run_burst()

        assert list(Job.objects.values_list("status", flat=True)) == ["done"] * 3

    def test_jobs_with_keys_run(self):
        tasks.add.using(order_key="k").enqueue_many([[1, 2]] * 3)

        run_burst()

        assert list(Job.objects.values_list("status", flat=True)) == ["done"] * 3


class TestInTestCase(WorkerInTestsMixin, TestCase):
    pass


class TestInTransactionTestCase(WorkerInTestsMixin, TransactionTestCase):
    pass


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("flags", "served"),
    [
        ({}, {"default", "email", "removed"}),
        ({"queues": ["email", "slow"]}, {"email"}),
        ({"excluded": ["email"]}, {"default", "removed"}),
        ({"backend": "reports"}, {"reports", "removed"}),
    ],
)
def test_queue_flags_apply_in_tests(settings, flags, served):
    settings.TASKS = {"default": backend("default", "email", "slow"), "reports": backend("reports")}
    for name in ("default", "email", "removed", "reports"):
        enqueue(queue_name=name)

    run_burst(**flags)

    assert set(Job.objects.exclude(attempts=0).values_list("queue_name", flat=True)) == served


@pytest.mark.django_db
def test_burst_is_required_in_tests():
    with pytest.raises(CommandError, match=r"requires --burst.*run_jobs\(\)"):
        call_command("runworker")


# In a script

CALL = """
import signal, sys
import django
django.setup()
from django.core.management import call_command
from django.db import connections, transaction
from django.test import override_settings

connections.settings["default"]["NAME"] = sys.argv[1]
handled = (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)
before = [signal.getsignal(number) for number in handled]
{call}
assert [signal.getsignal(number) for number in handled] == before
"""


def run_script(call):
    database = connections["default"].settings_dict["NAME"]
    return subprocess.run(
        [sys.executable, "-c", CALL.format(call=call), database],
        cwd=ROOT,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "tests.settings", "DATABASE_URL": database_url},
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.mark.system
@pytest.mark.django_db(transaction=True)
def test_script_worker_uses_current_databases_and_restores_signals():
    """The databases in the settings module may be different ones that contain real jobs."""
    leave_mark.enqueue("here")

    done = run_script("call_command('runworker', burst=True)")

    assert done.returncode == 0, done.stderr
    assert Mark.objects.get().note == "here"


@pytest.mark.system
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("context", "message"),
    [
        ("override_settings(USE_TZ=True)", "do not inherit settings from"),
        ("transaction.atomic()", "would not see uncommitted jobs"),
    ],
)
def test_script_worker_rejects_overridden_settings_and_atomic_block(context, message):
    done = run_script(f"with {context}: call_command('runworker', burst=True)")

    assert done.returncode == 1
    assert message in done.stderr
