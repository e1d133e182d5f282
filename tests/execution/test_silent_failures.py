"""The timeouts that the connections of tasks get. `tests.faults.test_lost_machines` tests them with real loss."""

import socket
from unittest import mock

import psycopg
import pytest
from django.db import DatabaseError, connection, connections

from django_pgqueue.core import system
from django_pgqueue.core.outcomes import Succeeded
from django_pgqueue.core.system import TcpState
from django_pgqueue.db.client import keepalives
from django_pgqueue.db.client.keepalives import Keepalives
from django_pgqueue.execution.atomic import LateCommit, atomically
from django_pgqueue.execution.connections import session_pool, silent_failures
from tests.support.database.session_state import run_jobs_of_a_slot
from tests.support.helpers import claim_one, job_trigger, pid_of, row, run_sql, second_connection, sql
from tests.support.jobs import enqueue
from tests.support.servers.proxy import Proxy

DEFAULT = Keepalives(10, 10, 7)


@pytest.mark.parametrize("lease", [1, 59, 60, 61, 300, 1_260, 1_261, 3_600])
def test_both_sides_survive_any_outage_that_the_lease_survives_and_at_least_a_minute(lease):
    client, server, give_up_seconds = keepalives.for_task(lease, {})

    assert client == server
    assert max(lease, 60) <= client.interval * (client.probes - 1) < max(lease, 60) + client.interval
    assert max(lease, 60) + 15 <= give_up_seconds


@pytest.mark.parametrize(("lease", "seconds"), [(300, 10), (1_260, 10), (3_600, 29), (86_400, 30), (10**9, 30)])
def test_a_long_lease_does_not_let_a_firewall_forget_the_connection(lease, seconds):
    client, server, _ = keepalives.for_task(lease, {})

    assert client[:2] == server[:2] == (seconds, seconds)
    assert client.probes == server.probes <= 127


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, (DEFAULT, DEFAULT, 75)),
        ({"keepalives": "1", "keepalives_count": "0", "keepalives_idle": "never"}, (DEFAULT, DEFAULT, 75)),
        ({"keepalives": "0"}, None),
        ({"keepalives_idle": "300"}, ((300, 10, 7), DEFAULT, 75)),
        ({"keepalives_interval": "2", "keepalives_count": "3"}, (None, DEFAULT, 75)),
        ({"keepalives_interval": "60", "keepalives_count": "10"}, (None, (10, 10, 61), 750)),
        ({"keepalives_interval": "20"}, (None, (10, 10, 19), 225)),
        ({"keepalives_count": "4"}, (None, (10, 10, 31), 375)),
        ({"tcp_user_timeout": "12000"}, ((2, 2, 7), DEFAULT, 75)),
        ({"tcp_user_timeout": "600000"}, ((10, 10, 61), (10, 10, 61), 750)),
        ({"tcp_user_timeout": "2147483647"}, ((30, 30, 127), (30, 30, 127), 2_147_483)),
        ({"options": "-c tcp_keepalives_idle=5"}, (DEFAULT, None, 75)),
    ],
    ids=str,
)
def test_the_projects_options_take_precedence(options, expected):
    assert keepalives.for_task(60, options) == expected


@pytest.mark.parametrize(
    ("lease", "parameters", "variable", "expected"),
    [
        (None, {}, None, None),
        (6, {}, None, 75),
        (3_600, {}, None, 130),
        (60, {"connect_timeout": 5}, None, 5),
        (60, {}, "5", None),
        (60, {"keepalives": 0}, None, None),
    ],
)
def test_a_login_has_a_timeout_unless_the_project_has_chosen(monkeypatch, lease, parameters, variable, expected):
    monkeypatch.setattr(silent_failures, "_lease", lease)
    monkeypatch.delenv("PGCONNECT_TIMEOUT", raising=False)
    if variable:
        monkeypatch.setenv("PGCONNECT_TIMEOUT", variable)

    assert silent_failures.with_connect_timeout(parameters).get("connect_timeout") == expected


# ---- When a connection counts as lost

RESENDS = [0.2, 0.6, 1.4, 3, 6, 13, 26, 52, 104, 208]  # Linux doubles the pause, beginning at 0.2 s.


def lost_after(resends=RESENDS, answered_at=(), renewed_at=(), is_jobs_database=True):
    """Return the second at which a connection counts as lost, if its packets are resent and answered at these times."""
    watch = silent_failures._Watch(75, is_jobs_database)
    for now in range(1, 300):
        answer = max((at for at in answered_at if at <= now), default=0)
        state = TcpState(sum(answer < at <= now for at in resends), now - answer)
        watch.observe(state, now, max((at for at in renewed_at if at <= now), default=-10))
        if watch.is_lost(now):
            return now
    return None


def test_a_connection_is_lost_when_nothing_is_answered():
    assert lost_after() == lost_after(renewed_at=range(20, 300, 20)) == 77


def test_after_an_outage_the_next_resend_decides():
    heartbeats = range(58, 300, 20)

    assert lost_after(renewed_at=heartbeats) == 105
    assert lost_after(RESENDS[:-1], answered_at=[104.5], renewed_at=heartbeats) is None


@pytest.mark.parametrize("heartbeats", [(), range(20, 300, 20)], ids=str)
def test_for_another_database_the_first_resend_after_a_minute_decides(heartbeats):
    assert lost_after(renewed_at=heartbeats, is_jobs_database=False) == 105
    assert lost_after(RESENDS[:-1], answered_at=[104.5], renewed_at=heartbeats, is_jobs_database=False) is None


def test_the_silence_is_measured_from_the_first_unanswered_packet():
    assert lost_after([]) is None
    assert lost_after([at + 100 for at in RESENDS]) == 177
    assert lost_after([1, 70.5, 71], answered_at=[70.2]) == 147


# ---- Real connections


@pytest.fixture
def over_tcp(transactional_db, monkeypatch):
    """Make the default alias connect as it does in a child, through a TCP proxy."""
    monkeypatch.setattr(silent_failures, "_lease", 120)
    monkeypatch.setattr(silent_failures, "_jobs_database", "default")
    with Proxy.to_database() as proxy:
        address = psycopg.conninfo.conninfo_to_dict(proxy.url)
        options = {**connection.settings_dict["OPTIONS"], "host": address["host"]}
        connection.close()
        session_pool.install()
        try:
            with mock.patch.dict(connection.settings_dict, HOST=address["host"], PORT=address["port"], OPTIONS=options):
                yield options
        finally:
            connection.close()
            session_pool.uninstall()


def client_keepalives():
    connection.ensure_connection()
    with system.duplicate_socket(connection.connection.fileno()) as copy:
        names = socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT
        return tuple(copy.getsockopt(socket.IPPROTO_TCP, name) for name in names)


def server_keepalives():
    """The server sees a Unix socket and shows zeros, so ask what was set."""
    return run_sql("SELECT count(*) FROM pg_settings WHERE name ~ '^tcp_keepalives' AND source = 'session'")[0][0]


@pytest.mark.linux
def test_each_job_of_a_reused_session_has_the_keepalives(over_tcp):
    def job():
        return pid_of(connection), client_keepalives(), server_keepalives()

    first, second, third = run_jobs_of_a_slot(job, job, job)

    assert first == second == third
    assert first[1:] == ((10, 10, 13, 0), 3)


@pytest.mark.linux
def test_the_options_of_a_service_file_take_precedence(over_tcp, tmp_path, monkeypatch):
    (tmp_path / "services").write_text("[shop]\nkeepalives_idle=41\nkeepalives_interval=42\nkeepalives_count=43\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    over_tcp["service"] = "shop"

    assert run_jobs_of_a_slot(client_keepalives) == [(41, 42, 43, 0)]


@pytest.mark.linux
def test_a_lost_connection_is_closed_and_the_others_are_not(over_tcp, clock, caplog, monkeypatch):
    with second_connection() as healthy:
        connection.ensure_connection()
        lost, real_state = connection.connection.fileno(), system.tcp_state
        monkeypatch.setattr(system, "tcp_state", lambda each: TcpState(3, 900) if each == lost else real_state(each))

        logged = []
        for seconds in (0, 150, 1, 1):
            clock.now += seconds
            silent_failures.close_lost(renewed_at=0.0)
            logged.append(caplog.text.count("has not responded for over 150 s"))

        assert logged == [0, 0, 1, 1]
        assert sql(healthy, "SELECT 1") == [(1,)]
    with pytest.raises(psycopg.OperationalError):
        connection.connection.execute("SELECT 1")


@pytest.mark.linux
@pytest.mark.parametrize(("family", "idle"), [(socket.AF_INET, [10]), (socket.AF_INET6, [10]), (socket.AF_UNIX, [])])
def test_tcp_sockets_get_keepalives_and_a_unix_socket_is_left_alone(monkeypatch, family, idle):
    monkeypatch.setattr(silent_failures, "_lease", 60)
    monkeypatch.setattr(system, "set_keepalives", set_keepalives := mock.Mock())

    with socket.socket(family) as unconnected:
        pgconn = mock.Mock(info=[], socket=unconnected.fileno())
        server_sql = silent_failures.watch(pgconn, "default")
        silent_failures.close_lost(renewed_at=0.0)

    assert [call.args[1] for call in set_keepalives.call_args_list] == idle
    assert bool(server_sql) == bool(idle)
    assert silent_failures.give_up_seconds(pgconn) == 75


class ProxySocket(socket.socket):
    """Like PySocks' class, it doesn't ask a descriptor for its family."""

    def __init__(self, family=socket.AF_INET, kind=socket.SOCK_STREAM, proto=0, *args, **options):
        super().__init__(family, kind, proto, *args, **options)


@pytest.mark.linux
@pytest.mark.parametrize(("family", "is_tcp"), [(socket.AF_INET, True), (socket.AF_UNIX, False)])
def test_a_project_may_replace_the_socket_class(monkeypatch, family, is_tcp):
    monkeypatch.setattr(silent_failures, "_lease", 60)

    with socket.socket(family) as unconnected, mock.patch("socket.socket", ProxySocket):
        server_sql = silent_failures.watch(mock.Mock(info=[], socket=unconnected.fileno()), "default")

    assert bool(server_sql) == is_tcp


# ---- The COMMIT of an atomic task


def idle_timeout_at_commit():
    """Run an atomic job, and return the server's idle timeout while it waits for the COMMIT."""
    enqueue()
    claim = claim_one().claim
    remember = "PERFORM set_config('test.idle', current_setting('idle_in_transaction_session_timeout'), false);"
    with job_trigger(remember, at_commit=True):
        atomically("default", claim, lambda: Succeeded(claim))
    return run_sql("SELECT current_setting('test.idle')")[0][0]


@pytest.mark.parametrize(("own", "expected"), [("0", "150s"), ("1d", "150s"), ("30s", "30s"), ("1500ms", "1500ms")])
def test_the_server_waits_for_an_atomic_commit_for_a_limited_time(over_tcp, own, expected):
    run_sql(f"SET idle_in_transaction_session_timeout = '{own}'")

    assert idle_timeout_at_commit() == expected
    assert run_sql("SHOW idle_in_transaction_session_timeout") == [(own,)]


def test_without_keepalives_the_server_waits_for_ever(over_tcp):
    over_tcp["keepalives"] = 0

    assert idle_timeout_at_commit() == "0"


@pytest.mark.parametrize(
    ("seconds", "fault", "is_late"),
    [
        (151, "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(30);", True),
        (149, "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(30);", False),
        (151, "RAISE 'a slow constraint';", False),
    ],
)
def test_only_a_commit_that_is_late_and_loses_its_connection_is_not_the_tasks_fault(
    over_tcp, clock, monkeypatch, seconds, fault, is_late
):
    job_id = enqueue()
    claim = claim_one().claim
    commit = connection.commit

    def stall_and_commit():
        clock.now += seconds
        commit()

    monkeypatch.setattr(connections["default"], "commit", stall_and_commit)
    with job_trigger(fault, at_commit=True), pytest.raises((DatabaseError, LateCommit)) as raised:
        atomically("default", claim, lambda: Succeeded(claim))
    monkeypatch.delattr(connections["default"], "commit")

    assert (raised.type is LateCommit) == is_late
    assert row(job_id, "status") == ("running",)
