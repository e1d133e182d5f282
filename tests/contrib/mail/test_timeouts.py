"""How the slots of a process share a server that doesn't answer. `test_workers` has the same with real workers."""

import smtplib
import threading
from contextlib import suppress

import pytest

from django_pgqueue import Fail, Snooze
from django_pgqueue.contrib.mail.timeouts import Server, start_process
from django_pgqueue.exceptions import TaskTimeout

from .helpers import APP


def send(server, error=None, age=0):
    with server.sending(age):
        if error:
            raise error


def silent(error=None):
    server = Server()
    with suppress(OSError, TaskTimeout):
        send(server, error or TimeoutError())
    return server


def disconnected_after_a_timeout():
    error = smtplib.SMTPServerDisconnected()
    error.__context__ = TimeoutError()
    return error


@pytest.mark.parametrize("error", [TimeoutError(), TaskTimeout(), disconnected_after_a_timeout()], ids=repr)
def test_after_a_timeout_only_one_job_waits_until_the_server_answers(error, caplog):
    server = silent(error=error)

    with server.sending(age_seconds=0), pytest.raises(Snooze):
        send(server)

    with server.sending(age_seconds=0):
        send(server)
    assert caplog.text.count("isn't answering") == 1


def test_a_refused_connection_delays_no_other_message():
    server = silent(error=ConnectionRefusedError())

    with server.sending(age_seconds=0), pytest.raises(KeyError):
        send(server, KeyError())


@pytest.mark.parametrize(("age", "delay"), [(0, 10), (200, 100), (86_400, 300)])
def test_an_older_job_is_snoozed_for_longer(age, delay):
    server = silent()

    with server.sending(age_seconds=0), pytest.raises(Snooze) as raised:
        send(server, age=age)

    assert (raised.value.delay, str(raised.value)) == (delay, "The mail server isn't answering.")


def test_a_backends_timeout_is_reported_as_one_unless_the_backend_has_chosen_the_outcome():
    chosen = Fail("The message was sent.")
    chosen.__cause__ = TimeoutError()

    with pytest.raises(TimeoutError, match=r"isn't answering\. SMTPServerDisconnected"):
        send(Server(), disconnected_after_a_timeout())
    with pytest.raises(Fail):
        send(Server(), chosen)
    with pytest.raises(TaskTimeout):
        send(Server(), TaskTimeout())


def test_a_single_slot_is_left_to_other_jobs_for_as_long_as_it_has_waited(monkeypatch):
    monkeypatch.setattr(f"{APP}.timeouts._has_one_slot", threading.Event())
    start_process(concurrency=1)
    server, now = Server(), [100.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    with suppress(TimeoutError), server.sending(age_seconds=0):
        now[0] = 130.0
        raise TimeoutError

    now[0] = 159.0
    with pytest.raises(Snooze):
        send(server)
    now[0] = 160.0
    send(server)
