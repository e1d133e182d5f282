"""Tests for the fault-injecting TCP proxy that the worker tests rely on."""

import psycopg
import pytest

from tests.support.helpers import InThread, run_sql, wait_until

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def client(proxy):
    with psycopg.connect(proxy.url, autocommit=True) as client:
        yield client


def marks():
    return run_sql("SELECT note FROM app_mark ORDER BY note")


def leave_mark(client, note):
    client.execute("BEGIN")
    client.execute("INSERT INTO app_mark (note, made_by) VALUES (%s, '')", [note])
    client.execute("COMMIT")


def test_forwards_traffic(client):
    leave_mark(client, "forwarded")

    assert marks() == [("forwarded",)]
    assert len(client.execute("SELECT repeat('x', 1000000)").fetchone()[0]) == 1_000_000


def test_blackholed_connection_stays_unresponsive(proxy, client):
    backend = client.execute("SELECT pg_backend_pid()").fetchone()[0]

    proxy.blackhole(new=False)
    asking = InThread(lambda: client.execute("SELECT 1"))
    with psycopg.connect(proxy.url, autocommit=True) as another:
        assert another.execute("SELECT 1").fetchone() == (1,)
    proxy.forward()

    assert asking.is_running
    assert run_sql("SELECT state FROM pg_stat_activity WHERE pid = %s", [backend]) == [("idle",)]
    proxy.reset_blackholed()
    with pytest.raises(psycopg.OperationalError):
        asking.result()
    wait_until(lambda: not run_sql("SELECT 1 FROM pg_stat_activity WHERE pid = %s", [backend]), "the backend to exit")


@pytest.mark.system
def test_new_connection_to_blackhole_times_out(proxy):
    proxy.blackhole()

    with pytest.raises(psycopg.errors.ConnectionTimeout):
        psycopg.connect(proxy.url, connect_timeout=2)


def test_reset_and_refused_connections_raise(proxy, client):
    proxy.reset()
    with pytest.raises(psycopg.OperationalError):
        client.execute("SELECT 1")

    proxy.refuse()
    with pytest.raises(psycopg.OperationalError, match="refused"):
        psycopg.connect(proxy.url)
    proxy.forward()

    with psycopg.connect(proxy.url) as again:
        assert again.execute("SELECT 1").fetchone() == (1,)


@pytest.mark.parametrize("new", [True, False])
def test_forwarding_resumes_after_refuse_and_blackhole(proxy, new):
    proxy.refuse()
    proxy.blackhole(new=new)
    with pytest.raises(psycopg.OperationalError, match="refused"):
        psycopg.connect(proxy.url)

    proxy.forward()

    with psycopg.connect(proxy.url) as again:
        assert again.execute("SELECT 1").fetchone() == (1,)


def test_commit_with_dropped_reply_is_committed(proxy, client):
    lost = proxy.drop_commit_reply("INSERT INTO app_mark")
    client.execute("BEGIN")
    client.execute("SELECT 1")
    client.execute("COMMIT")

    with pytest.raises(psycopg.OperationalError):
        leave_mark(client, "unknown")

    assert lost.happened
    assert marks() == [("unknown",)]
    with psycopg.connect(proxy.url, autocommit=True) as another:
        leave_mark(another, "next")
    assert marks() == [("next",), ("unknown",)]


def test_reply_to_failed_commit_is_not_dropped(proxy, client):
    lost = proxy.drop_commit_reply("INSERT INTO app_mark")
    client.execute("BEGIN")
    with pytest.raises(psycopg.errors.DivisionByZero):
        client.execute("INSERT INTO app_mark (note, made_by) SELECT (1/0)::text, ''")
    client.execute("COMMIT")

    assert not lost.happened
    with pytest.raises(psycopg.OperationalError):
        leave_mark(client, "committed")
    assert lost.happened
