"""Simulated workers, for tests of notifications."""

import time
from contextlib import contextmanager

from django_pgqueue.core.queues import Queues
from django_pgqueue.db.base import CHANNEL
from django_pgqueue.db.client.connection import Session
from django_pgqueue.db.enqueue import insert_job
from django_pgqueue.db.notifications import HANDOVER_CHANNEL
from django_pgqueue.worker.supervisor.dispatcher import Dispatcher
from tests.support.helpers import second_connection, sql, wait_until, worker_config
from tests.support.jobs import new_job
from tests.support.workers.stand_ins import FakeChild, FakeChildren

NEVER, NOW = 0.0, time.monotonic


class Worker(FakeChild):
    """A simulated child, together with a dispatcher that has its own connections."""

    def __init__(self, *names, excluded=(), **changes):
        super().__init__()
        queues = Queues(tuple(names), tuple(excluded))
        self.sent = []  # sent to the child
        self._session = Session("default", "test listener")
        self.dispatcher = Dispatcher(
            worker_config(queues=queues, **changes),
            FakeChildren(
                self, on_wake=lambda: self.sent.append("claim"), on_wake_idle=lambda: self.sent.append("scan")
            ),
            waiter=Session("default", "test waiter"),
        )
        self.connect()

    def connect(self):
        self.connection = self._session.connection
        self._received = []
        self.connection.add_notify_handler(self._received.append)
        self.connection.execute(f"LISTEN {CHANNEL}; LISTEN {HANDOVER_CHANNEL}")
        self.dispatcher.open(self.connection)

    def close(self):
        self.dispatcher.close()
        self._session.close()

    # ---- the child

    def idles(self):
        """Make the child scan and become idle."""
        self._vitals = self._vitals._replace(idle_since=NOW(), database_ok_at=NOW())
        return self

    def finds(self, *, all_it_wanted=False):
        """Make the child find a job, or enough to fill its slots."""
        now = NOW()
        self._vitals = self._vitals._replace(database_ok_at=now, idle_since=NEVER if all_it_wanted else now)
        return self

    def scanned(self, started_at, *, has_found):
        """Record that the child asked for one job at *started_at*."""
        self._vitals = self._vitals._replace(database_ok_at=NOW(), idle_since=NEVER if has_found else started_at)

    # ---- the dispatcher

    def run_once(self):
        """Deliver pending notifications and run one iteration. Return what was sent to the child."""
        self.connection.execute("SELECT 1")
        received, self._received[:] = list(self._received), []
        if any(notification.channel == HANDOVER_CHANNEL for notification in received):
            self.dispatcher.handed_over()
        self.notification_count = sum(notification.channel == CHANNEL for notification in received)
        if self.notification_count:
            self.dispatcher.job_enqueued()
        self.dispatcher.run_once()
        sent, self.sent = self.sent, []
        return sent

    def run_until(self, message):
        """Run iterations until *message* is sent to the child."""
        wait_until(lambda: message in self.run_once(), f"{message!r} to be sent to the child")

    def run_until_handover(self):
        """Run iterations until this worker is no longer the leader."""
        wait_until(lambda: self.run_once() is not None and not self.dispatcher.locks.leader_since, "the handover")

    def run_until_asleep(self):
        """Run iterations with an idle child until all locks are held."""
        wait_until(lambda: self.idles().run_once() is not None and self.sleeps(), "it to sleep")

    def sleeps(self):
        """Whether this worker holds all locks that it needs."""
        return self.dispatcher.locks.are_complete

    def fall_asleep(self):
        assert self.idles().run_once() == ["scan"]
        assert self.sleeps()
        self.idles().run_once()
        return self


@contextmanager
def in_flight(**changes):
    """Enqueue a job on another connection, and commit when the block exits."""
    with second_connection() as connection:
        sql(connection, "BEGIN")
        insert_job(connection, new_job(**changes))
        yield connection
        sql(connection, "COMMIT")
