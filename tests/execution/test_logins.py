"""Which sessions REUSE_CONNECTIONS = "always" keeps, and which refusals mean that the server is full."""

import logging

import psycopg
import pytest
import wrapt
from django.db import connection

from django_pgqueue.core.conf import Reuse
from django_pgqueue.execution.connections import logins, session_pool
from django_pgqueue.worker.slots.interruption import cancel_statements
from tests.support.app.models import Mark
from tests.support.database.session_state import LEFT, raw, run_jobs_of_a_slot, state, statement
from tests.support.helpers import pid_of

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def _pool(caplog):
    caplog.set_level(logging.INFO, "django_pgqueue")
    connection.ensure_connection()
    session_pool.install(reuse=Reuse.ALWAYS)
    yield
    session_pool.uninstall()


@pytest.fixture
def pooler(monkeypatch):
    monkeypatch.setattr(logins, "is_pooled", lambda connection, if_direct: True)


@pytest.fixture
def wrap_in(monkeypatch):
    def wrap(proxy_class):
        connect = psycopg.connect
        monkeypatch.setattr(psycopg, "connect", lambda **parameters: proxy_class(connect(**parameters)))

    return wrap


def backend():
    return pid_of(connection)


def leave_a_cursor():
    cursor = connection.chunked_cursor()
    cursor.execute("SELECT 1")
    return cursor


@pytest.mark.parametrize(
    ("leave", "reason"),
    [
        (LEFT["a transaction"], "an open transaction"),
        (LEFT["a transaction that has failed"], "an open transaction"),
        (leave_a_cursor, "an open server-side cursor"),
        (raw(prepare_threshold=0), "a prepare_threshold"),
        (statement("SET application_name = 'other'"), "a changed application_name"),
        (statement("SET default_transaction_read_only = on"), "a changed default_transaction_read_only"),
    ],
)
def test_a_connection_to_a_pooler_is_closed_if_its_job_has_changed_it(pooler, caplog, leave, reason):
    answers = run_jobs_of_a_slot(backend, leave, backend, leave, backend)
    for cursor in answers[1::2] if leave is leave_a_cursor else ():
        cursor.close()

    assert len(set(answers[::2])) == 3
    assert caplog.text.count(reason) == 1


def test_a_connection_to_a_pooler_is_closed_after_a_cancel_request(pooler):
    (first, _), second = run_jobs_of_a_slot(lambda: (backend(), cancel_statements([connection])), backend)

    assert first != second


@pytest.mark.parametrize(
    "leave", [LEFT["a time zone"], LEFT["psycopg's adapters"], lambda: list(Mark.objects.iterator())]
)
def test_a_connection_to_a_pooler_is_otherwise_kept(pooler, caplog, leave):
    first, before, _, second, after = run_jobs_of_a_slot(backend, state, leave, backend, state)

    assert (first, before, caplog.text) == (second, after, "")


@pytest.mark.parametrize("base", [wrapt.ObjectProxy, wrapt.wrappers.ObjectProxy], ids=["C", "Python"])
def test_each_job_gets_its_own_copy_of_an_agents_proxies(wrap_in, base):
    class Traced(base):
        def __init__(self, wrapped, name):
            super().__init__(wrapped)
            self._self_name = name

    def job():
        return backend(), state(), connection.connection._self_name, connection.connection.__wrapped__._self_name

    def leave():
        LEFT["a setting"]()
        left.append(connection.connection)

    left = []
    wrap_in(lambda connection: Traced(Traced(connection, "inner"), "outer"))

    first, _, second = run_jobs_of_a_slot(job, leave, lambda: (job(), left[0].closed))

    assert second == (first, True) and first[2:] == ("outer", "inner")


@pytest.mark.parametrize("name", ["_self_execute", "execute_of_the_agent"])
def test_a_proxy_that_depends_on_its_first_connection_is_not_kept(wrap_in, caplog, name):
    class Traced(wrapt.ObjectProxy):
        def __init__(self, wrapped):
            super().__init__(wrapped)
            setattr(self, name, wrapped.execute)

    wrap_in(Traced)

    assert len(set(run_jobs_of_a_slot(backend, backend))) == 2
    assert caplog.text.count("Traced, which the worker can't copy") == 1


@pytest.mark.parametrize(
    ("message", "is_full"),
    [
        ("(EMAXCONNSESSION) max clients reached in session mode - max clients are limited to pool_size: 15", True),
        ("(EMAXCONN) max client connections reached, limit: 200", True),
        ("Too many connections to this endpoint. Please try again later.", True),
        ("Too many database connection attempts are currently ongoing.", True),
        ("client connections exceeded (max_db_client_connections)", True),
        ('password authentication failed for user "max"', False),
    ],
)
def test_the_limits_of_hosted_poolers_count_as_a_full_server(message, is_full):
    assert logins.is_server_full(psycopg.OperationalError(f"connection failed: FATAL:  {message}")) == is_full
