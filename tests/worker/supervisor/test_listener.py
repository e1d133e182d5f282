"""Receiving notifications over direct, half-open and pooled connections."""

import threading
import time
from urllib.parse import urlsplit

import psycopg
import pytest

from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import CANCEL_CHANNEL, CHANNEL
from django_pgqueue.db.client import connection as connection_module
from django_pgqueue.db.monitoring.stacks import STACK_CHANNEL
from django_pgqueue.models import Job
from django_pgqueue.worker.ipc.claim_table import Vitals
from django_pgqueue.worker.supervisor import idle_locks
from django_pgqueue.worker.supervisor import listener as listener_module
from django_pgqueue.worker.supervisor.listener import Listener
from django_pgqueue.worker.threads import Watchdog
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import (
    PATIENCE_SECONDS,
    database_alias,
    run_sql,
    second_connection,
    sql,
    wait_until,
    worker_config,
)
from tests.support.jobs import enqueue
from tests.support.servers.pooler import pgbouncer
from tests.support.workers.dispatchers import in_flight
from tests.support.workers.processes import listener
from tests.support.workers.stand_ins import FakeChildren

pytestmark = pytest.mark.django_db(transaction=True)

WARNING = "Notifications do not arrive"
NO_POLLING = {"POLL_SECONDS": "600"}  # so that only a notification can find a job during a test


def run_by_notification(*notes):
    for note in notes:
        leave_mark.enqueue(note)
        wait_until(lambda note=note: Mark.objects.filter(note=note).exists(), f"mark {note!r}")


def test_all_notifications_that_arrive_together_are_handled():
    events = []
    thread = Listener(
        worker_config(queues=Queues(("email",)), burst=True),  # A burst needs no locks to be woken.
        FakeChildren(on_wake=lambda: events.append("wake")),
        check_claims=lambda: events.append("check claims"),
        show_stack=events.append,
    )
    arrived = [(CHANNEL, "slow"), (CHANNEL, "email"), (CANCEL_CHANNEL, ""), (STACK_CHANNEL, "1"), (STACK_CHANNEL, "2")]
    thread._received += [psycopg.Notify(channel, payload, pid=7) for channel, payload in arrived]

    thread._dispatch(own_pid=8)
    thread.stop()

    assert sorted(events) == ["1", "2", "check claims", "wake"]


@pytest.mark.direct("inspects server sessions")
class TestDirectly:
    def test_listener_reconnects_after_its_backend_is_terminated(self, start_worker):
        """Otherwise the worker would never be notified again."""
        worker = start_worker(**NO_POLLING).wait_ready()
        for number in range(3):
            pid, _, _ = wait_until(listener, "a listener")
            run_sql("SELECT pg_terminate_backend(%s)", [pid])
            wait_until(lambda pid=pid: (listener() or (pid,))[0] != pid, "another listener")

            run_by_notification(f"first {number}", f"second {number}")

        assert worker.stop() == 0
        assert WARNING not in worker.log

    def test_listener_does_not_hold_back_the_notification_queue(self, start_worker):
        worker = start_worker(**NO_POLLING).wait_ready()
        wait_until(listener, "a listener")
        with second_connection() as other:
            for _ in range(20):
                sql(other, "SELECT count(pg_notify('django_pgqueue', 'x' || n)) FROM generate_series(1, 1000) AS n")
        run_by_notification("after them")

        wait_until(lambda: (listener() or ())[1:] == ("idle", True), "the listener to be idle")
        assert run_sql("SELECT pg_notification_queue_usage()")[0][0] < 0.01
        assert worker.stop() == 0

    def test_djangos_pool_is_not_treated_as_a_pooler(self, start_worker):
        worker = start_worker(POOL="1", **NO_POLLING).wait_ready()
        wait_until(listener, "a listener")

        run_by_notification("first", "second")

        assert worker.stop() == 0
        assert WARNING not in worker.log


class IdleChild:
    """A child that has always just scanned and still has a free slot."""

    takes_jobs = True

    def vitals(self):
        now = time.monotonic()
        return Vitals(loop_alive_at=now, database_ok_at=now, interpreter_alive_at=now, idle_since=now)

    def set_vitals(self, **vitals):
        pass


class Listening(Listener):
    """A listener in this process, connected through *proxy*, with a watchdog."""

    def __init__(self, proxy):
        self._proxy = proxy
        self.woken = threading.Event()
        self._check_requested = threading.Event()
        super().__init__(
            worker_config(database="proxied"),
            FakeChildren(IdleChild(), on_wake=self.woken.set),
            check_claims=self._check_requested.set,
        )
        self._watchdog = Watchdog(self.sessions)
        self._watchdog.start()
        self.start()

    def run(self):
        with self._proxy.alias("proxied"):  # aliases are per thread
            super().run()

    def end(self):
        self.stop()
        self.join(PATIENCE_SECONDS)
        self._watchdog.stop()

    @property
    def sleeps(self):
        """Whether it has all locks that it needs."""
        return self._dispatcher.locks.are_complete

    def assert_receives(self):
        """Assert that the newest connection is the leader and receives notifications."""
        wait_until(
            lambda: run_sql(f"NOTIFY {CANCEL_CHANNEL}") or self._check_requested.is_set(), "a cancellation to arrive"
        )
        wait_until(lambda: (listener() or (0,))[0] == newest_listener(), "it to lead")
        wait_until(lambda: self.sleeps, "it to sleep")
        self.woken.clear()
        enqueue()
        assert self.woken.wait(PATIENCE_SECONDS)


def newest_listener():
    found = run_sql(
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database()"
        " AND application_name LIKE 'pgqueue listener%' ORDER BY backend_start DESC LIMIT 1"
    )
    return found[0][0] if found else None


class TestHalfOpen:
    """The network silently drops the connection, at each statement that the listener sends."""

    @pytest.fixture
    def listen(self, proxy, monkeypatch):
        monkeypatch.setattr(connection_module, "STATEMENT_TIMEOUT_SECONDS", 0.2)
        monkeypatch.setattr(listener_module, "CHECK_SECONDS", 0.1)
        monkeypatch.setattr(listener_module, "PROBE_SECONDS", 0.2)
        monkeypatch.setattr(idle_locks, "WAIT_SECONDS", 0.1)
        monkeypatch.setattr(idle_locks, "RESPONSE_SECONDS", 0.2)
        started = []

        def listen():
            started.append(Listening(proxy))
            return started[-1]

        yield listen
        for each in started:
            each.end()

    @pytest.mark.system
    @pytest.mark.parametrize(
        "statement",
        [
            "SELECT is_pooled",
            "SET default_transaction_isolation",
            r"set_config\('statement_timeout'",
            "LISTEN",
            "SET tcp_keepalives_idle",
            "SELECT pid, backend_start",
            "pg_try_advisory_lock",
            "^SELECT 'django_pgqueue_job'",
        ],
    )
    def test_when_a_statement_is_not_answered(self, proxy, listen, statement):
        lost = proxy.drop_commit_reply(statement, silently=True)

        listening = listen()
        lost.wait(PATIENCE_SECONDS)

        listening.assert_receives()

    @pytest.mark.system
    def test_when_the_check_of_an_idle_connection_is_not_answered(self, proxy, listen):
        listening = listen()
        listening.assert_receives()

        proxy.drop_commit_reply("^SELECT 'django_pgqueue_job'", silently=True).wait(PATIENCE_SECONDS)

        listening.assert_receives()

    @pytest.mark.system
    @pytest.mark.parametrize("statement", ["LISTEN .*_probe_", "NOTIFY .*_probe_", "UNLISTEN"])
    def test_during_the_probe(self, proxy, listen, monkeypatch, statement):
        monkeypatch.setattr(connection_module, "is_pooled", lambda connection: True)
        lost = proxy.drop_commit_reply(statement, silently=True)

        listening = listen()
        lost.wait(PATIENCE_SECONDS)

        listening.assert_receives()

    @pytest.mark.system
    def test_while_terminating_a_lost_session(self, proxy, listen):
        listening = listen()
        wait_until(listener, "it to lead")
        lost = proxy.drop_commit_reply(r"\(pid, backend_start, application_name\) =", silently=True)

        proxy.reset()
        lost.wait(PATIENCE_SECONDS)

        listening.assert_receives()

    @pytest.mark.system
    @pytest.mark.parametrize("statement", ["SET lock_timeout = '0", r"pg_advisory_lock\("])
    def test_while_waiting_for_uncommitted_enqueues(self, proxy, listen, statement):
        with in_flight():
            lost = proxy.drop_commit_reply(statement, silently=True)
            listening = listen()
            wait_until(lambda: lost.happened or waits_for_a_lock(), "it to wait")
        lost.wait(PATIENCE_SECONDS)

        listening.assert_receives()

    @pytest.mark.system
    def test_while_holding_an_awaited_lock(self, proxy, listen):
        with in_flight():
            listening = listen()
            wait_until(waits_for_a_lock, "it to wait")
        wait_until(lambda: listening.sleeps, "it to sleep")
        before = newest_listener()

        proxy.blackhole(new=False, name="pgqueue bell")
        wait_until(lambda: newest_listener() not in (None, before), "it to notice")

        listening.assert_receives()

    @pytest.mark.system
    def test_while_idle_and_unable_to_reconnect(self, proxy, listen):
        listening = listen()
        wait_until(listener, "it to lead")
        before = proxy.accepted

        proxy.blackhole()
        wait_until(lambda: proxy.accepted > before, "another try")
        proxy.forward()

        listening.assert_receives()


def waits_for_a_lock():
    return run_sql(
        "SELECT 1 FROM pg_stat_activity WHERE datname = current_database()"
        " AND application_name LIKE 'pgqueue bell%' AND wait_event_type = 'Lock'"
    )


@pytest.mark.pgbouncer
class TestThroughPgBouncer:
    def test_in_session_mode_notifications_arrive(self, start_worker):
        with pgbouncer("session") as url:
            worker = start_worker(DATABASE_URL=url, **NO_POLLING).wait_ready()
            wait_until(listener, "a listener")

            run_by_notification("first", "second")

            assert worker.stop() == 0
            assert WARNING not in worker.log

    @pytest.mark.parametrize("binding", [{}, {"SERVER_SIDE_BINDING": "1"}], ids=["client binding", "server binding"])
    def test_in_transaction_mode_there_is_one_warning_and_each_job_runs_once(self, start_worker, binding):
        with pgbouncer("transaction") as url:
            workers = [start_worker(DATABASE_URL=url, **binding).wait_ready() for _ in range(2)]
            for worker in workers:
                worker.wait_for_log(WARNING)
            assert listener() is None  # a shared session must not hold a lock
            leave_mark.enqueue_many([[f"{number}"] for number in range(200)])
            wait_until(lambda: not Job.objects.exclude(status="done").exists(), "all jobs")
            run_sql(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity"
                " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            )
            leave_mark.enqueue("after")
            wait_until(lambda: Mark.objects.filter(note="after").exists(), "the job after")

            assert [worker.stop() for worker in workers] == [0, 0]
        assert Mark.objects.count() == 201
        assert set(Job.objects.values_list("status", "attempts")) == {("done", 1)}
        assert [worker.log.count(WARNING) for worker in workers] == [1, 1]

    def test_probe_is_repeated_without_another_warning(self, monkeypatch, caplog):
        tries = []

        def try_three_times(connection):
            tries.append(receives_notifications(connection))
            if len(tries) == 3:
                listener.stop()
            return tries[-1]

        monkeypatch.setattr("django_pgqueue.worker.supervisor.listener.PROBE_AGAIN_SECONDS", 0.0)
        monkeypatch.setattr("django_pgqueue.worker.supervisor.listener.PROBE_SECONDS", 0.2)
        with pgbouncer("transaction") as url, database_alias("pooled") as pooled:
            address = urlsplit(url)
            pooled.settings_dict.update(HOST=address.hostname, PORT=address.port)
            listener = Listener(worker_config(database="pooled"), FakeChildren(), check_claims=list)
            receives_notifications = listener._receives_notifications
            listener._receives_notifications = try_three_times
            listener.run()

        assert tries == [False] * 3
        assert caplog.text.count(WARNING) == 1
