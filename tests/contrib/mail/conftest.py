"""Install the app for one test module at a time, because its foreign key would affect other tests of the job table."""

import json
import socket
import warnings

import pytest
from django.test.utils import modify_settings, override_settings
from django.utils.deprecation import RemovedInDjango2028Warning

from django_pgqueue.contrib.mail import error_reports, pipelining, senders, timeouts
from django_pgqueue.db.controls.actions import stored_inputs
from django_pgqueue.execution.current import followed_tasks
from tests.support.servers.smtp import smtp_server
from tests.support.workers.processes import RECOVERING

from .helpers import APP, USES_MAILERS, apply_migrations, mail_settings, unapply_migrations


@pytest.fixture(scope="module", autouse=True)
def _mail_app(django_db_setup, django_db_blocker):
    with modify_settings(INSTALLED_APPS={"append": APP}):
        with django_db_blocker.unblock():
            apply_migrations()
        yield
        with django_db_blocker.unblock():
            unapply_migrations()
        stored_inputs.clear()
        followed_tasks.clear()


@pytest.fixture(autouse=True)
def _new_process(_mail_app, db):
    """
    Earlier tests must not make a test's mail count as a mailing, or its server as silent or unable to pipeline. Those
    that call ``pgqueue run`` must not make this process count as a worker.

    Unless a selected test asks for `db`, pytest creates no database for the app's tables.
    """
    senders._sender_of.cache_clear()
    senders._request.set(None)
    error_reports._is_in_worker.clear()
    error_reports._failures.clear()
    timeouts._has_one_slot.clear()
    timeouts._servers.clear()
    pipelining._paused_until.clear()


@pytest.fixture(autouse=True)
def _allow_old_settings():
    """pytest restores the filters after each test."""
    if not USES_MAILERS:
        deprecations = r"The EMAIL_\w+ setting|get_connection\(\)|Django 2028 will not have a default mailer"
        warnings.filterwarnings("ignore", deprecations, RemovedInDjango2028Warning)


@pytest.fixture
def smtp(monkeypatch):
    """Switch the app's backend on, and let it deliver to a real server, which it otherwise never does in tests."""
    monkeypatch.setattr(f"{APP}.mailer.is_running_tests", lambda: False)
    with smtp_server() as server, override_settings(**mail_settings(server.port)):
        yield server


@pytest.fixture(params=[True, False], ids=["pipelining", "no pipelining"])
def with_and_without_pipelining(request, smtp):
    smtp.pipelining = request.param


@pytest.fixture
def round_trips(monkeypatch):
    """What SMTP clients have sent, apart from EHLO and QUIT. After each item, they wait for the server."""
    sendall, sent = socket.socket.sendall, []

    def record(sock, data):
        if not data[:3].isdigit() and data[:4].upper() not in (b"EHLO", b"QUIT"):  # A server's reply has a code.
            sent.append(data)
        sendall(sock, data)

    monkeypatch.setattr(socket.socket, "sendall", record)
    return sent


@pytest.fixture
def start(start_worker, smtp):
    """Start a worker that has the app, with more *settings*."""

    def start(*flags, **settings):
        given = json.dumps({**mail_settings(smtp.port), "ALERTS": [], **settings})
        return start_worker(
            *flags, DJANGO_SETTINGS_MODULE="tests.contrib.mail.site.settings", MAIL_SETTINGS=given, **RECOVERING
        )

    return start
