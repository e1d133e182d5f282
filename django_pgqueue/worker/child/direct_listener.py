"""
How a child hears of new jobs by itself, if it is the only one of its worker.

With several children, the supervisor has to choose one for each notification. With only one, the way through another
process would take a fifth of the time until its job begins. So while the worker is a leader (see `doorbell`), the child
listens on the connection by which it claims, and the supervisor does not wake it for notifications.

It begins to listen before it looks for jobs. The look finds what was committed before, and it hears what comes later.
"""

import time

import psycopg

from django_pgqueue.db.base import CHANNEL, execute
from django_pgqueue.db.connection import Session, WatchedConnection
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.claim_table import ClaimTable


class DirectListener:
    """
    For the control loop, on its *session*.

    In the claim table the supervisor says whether the worker is a leader, and the child whether it listens.
    """

    def __init__(self, config: WorkerConfig, session: Session, claim_table: ClaimTable) -> None:
        self.is_notified = False  # since the last `receive`
        self._is_only_child = config.processes == 1
        self._queues = config.queues
        self._session = session
        self._claim_table = claim_table
        self._listening: WatchedConnection | None = None

    def listen_if_leader(self) -> None:
        """Start or stop to listen as the claim table says. Call this before a look for jobs. Raises database errors."""
        should_listen = self._is_only_child and self._claim_table.vitals().leader_since > 0
        if not should_listen and self._listening is None:
            return
        connection = self._session.connection
        if connection is self._listening:
            if should_listen:
                return
            execute(connection, f"UNLISTEN {CHANNEL}")
            connection.remove_notify_handler(self._on_notification)
        self._set_listening(None)  # a connection that was opened since does not listen yet
        if should_listen and connection.is_direct:
            connection.add_notify_handler(self._on_notification)
            execute(connection, f"LISTEN {CHANNEL}")
            self._set_listening(connection)
            self.is_notified = True  # a job may have come just before, and this round does not always look for jobs

    def _set_listening(self, connection: WatchedConnection | None) -> None:
        self._listening = connection
        self._claim_table.set_vitals(listening_since=0.0 if connection is None else time.monotonic())

    @property
    def descriptors(self) -> list[int]:
        """What to wait for: the connection's descriptor, while it listens."""
        return [] if self._listening is None or self._listening.closed else [self._listening.fileno()]

    def receive(self) -> bool:
        """Return whether notifications have arrived since the last call, or may have been lost with the connection."""
        if self._listening is not None and not self._listening.closed:
            try:
                self._read(self._listening)
            except psycopg.OperationalError:
                self._session.close()
                self.is_notified = True
        is_notified, self.is_notified = self.is_notified, False
        return is_notified

    def _read(self, connection: WatchedConnection) -> None:
        connection.pgconn.consume_input()
        while (notification := connection.pgconn.notifies()) is not None:
            self._record(notification.extra.decode(connection.info.encoding))

    def _on_notification(self, notification: psycopg.Notify) -> None:
        """Take a notification that came with the answer to a statement."""
        self._record(notification.payload)

    def _record(self, queue_name: str) -> None:
        self.is_notified = self.is_notified or self._queues.serves(queue_name)
