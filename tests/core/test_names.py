"""The names of workers, owners and sessions keep the last release's text, and can be parsed with any host name."""

from typing import get_args
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from django_pgqueue.core import names
from django_pgqueue.models import Job
from tests.support.helpers import run_sql


def test_the_stored_text():
    with (
        mock.patch("socket.gethostname", return_value="web-1"),
        mock.patch("os.getpid", return_value=40),
        mock.patch("secrets.token_hex", return_value="9f3c01ab"),
    ):
        owner = names.child_owner(names.child_name(names.new_worker_name(), 41, "5d2e77c0"), 1)

        assert owner == "web-1:40:9f3c01ab:41:5d2e77c0/1"
        assert names.foreground_owner() == "web-1:40:foreground"
        assert names.session_name("bell") == "pgqueue bell 40"
        assert names.child_session("5d2e77c0") == "pgqueue child 40 5d2e77c0"
        assert names.task_session(owner) == "pgqueue task 5d2e77c0"
        assert names.CHECK_SESSION == "pgqueue check"


@settings(derandomize=True, database=None, deadline=None, max_examples=40)
@given(host=st.text(":/1aü .%\n"), pid=st.integers(1, 2**32), number=st.integers(1, 10**6))
@example(host="fe80::1%eth0", pid=1, number=1)
@example(host="a:1:b:2:c/3", pid=1, number=1)
@example(host="x" * 255, pid=2**32, number=10**6)
def test_an_owner_tells_its_worker_its_child_and_its_sessions(host, pid, number):
    with mock.patch("socket.gethostname", return_value=host):
        worker, other, foreground = names.new_worker_name(), names.new_worker_name(), names.foreground_owner()
    child = names.child_name(worker, pid, token := names.new_token())
    owner = names.child_owner(child, number)

    for name in (child, owner):
        assert (names.worker_name_from_owner(name), names.pid_from_owner(name)) == (worker, pid)
        assert names.task_session(name) == f"pgqueue task {token}"
        assert name.startswith(names.owner_prefix(worker)) and not name.startswith(names.owner_prefix(other))
    assert names.is_child_owner(owner) and not names.is_foreground_owner(owner)
    assert names.is_foreground_owner(foreground) and not names.is_child_owner(foreground)
    assert len(owner) <= Job._meta.get_field("claimed_by").max_length


@pytest.mark.parametrize(("owner", "pid"), [("web-1:40:9f3c01ab:41:5d2e77c0/1", 41), ("my loop", 0), ("a:b:c", 0)])
def test_an_owner_may_have_no_pid(owner, pid):
    assert names.pid_from_owner(owner) == pid


@pytest.mark.django_db
def test_the_conditions_tell_the_sessions_apart():
    workers = {*map(names.session_name, get_args(names.Purpose)), names.child_session("abc")}
    tasks = {names.task_session(f"host:1:a:2:{token}/1") for token in ("0bc", "abc")}
    sessions = [*workers, *tasks, names.CHECK_SESSION, "gunicorn"]

    def matching(condition):
        rows = run_sql(f"SELECT * FROM unnest(%s::text[]) AS application_name WHERE {condition}", [sessions])
        return {name for (name,) in rows}

    assert matching(names.IS_WORKER_SESSION_SQL) == workers
    assert matching(names.IS_TASK_SESSION_SQL) == tasks
    assert matching(names.IS_BELL_SESSION_SQL) == {names.session_name("bell")}
