"""
The supervisor thread that receives PostgreSQL notifications.

A notification reports an enqueued job, a cancelled job, another worker's handover, or a request for a task's stack.
`Dispatcher` decides how to react to enqueues and handovers.

Notifications are only hints: children also poll, so missing one does no harm. None arrive through a pooler in
transaction mode, where each transaction may get a different session. A pooler does not reveal its mode, so the thread
tests it. Unless it has a server session to itself, it neither listens nor takes locks.
"""

import logging
import random
import secrets
import threading
from collections.abc import Callable

import psycopg

from django_pgqueue.core import clock
from django_pgqueue.core.conf import Reuse
from django_pgqueue.core.names import session_name
from django_pgqueue.db.base import CANCEL_CHANNEL, CHANNEL, execute
from django_pgqueue.db.client import poolers
from django_pgqueue.db.client.connection import Session, WatchedConnection
from django_pgqueue.db.client.reconnect import Outage
from django_pgqueue.db.monitoring.stacks import STACK_CHANNEL
from django_pgqueue.db.notifications import HANDOVER_CHANNEL
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.wakeup import Wakeup
from django_pgqueue.worker.threads import RestartingThread

from .children import Children
from .dispatcher import Dispatcher

logger = logging.getLogger("django_pgqueue")

CHECK_SECONDS = 10.0  # between checks that a quiet connection is still alive
PROBE_SECONDS = 5.0  # how long to wait for the probe notification
PROBE_AGAIN_SECONDS = 600.0
STOP_SECONDS = 0.5


class Listener(RestartingThread):
    """
    Wakes the *children* when jobs are enqueued.

    *check_claims* is called when running jobs were cancelled, and *show_stack* with the payload of each stack request.
    """

    def __init__(
        self,
        config: WorkerConfig,
        children: Children,
        check_claims: Callable[[], None],
        show_stack: Callable[[str], None] = lambda payload: None,
    ) -> None:
        super().__init__("pgqueue-listener")
        self._config = config
        self._children = children
        self._check_claims = check_claims
        self._show_stack = show_stack
        self._session = Session(config.database, session_name("listener"))
        self._probe_session = Session(config.database, session_name("probe"))
        self._waiter: Session = Session(
            config.database, session_name("bell"), on_connect=lambda is_first: self._waiter.identify()
        )
        self._dispatcher = Dispatcher(config, children, self._waiter)
        self._received: list[psycopg.Notify] = []
        self._wakeup = Wakeup()
        self._outage = Outage(logging.DEBUG)
        self._has_warned = False
        self._is_transaction_mode: bool | None = None  # None until a pooler has been tested
        self._stopping = threading.Event()

    @property
    def sessions(self) -> list[Session]:
        """The sessions for the watchdog to check."""
        return [self._session, self._probe_session, self._waiter]

    def stop(self) -> None:
        """Stop the thread, but wait only briefly, because it may be blocked on the database."""
        self._stopping.set()
        self._wakeup.wake()
        if self.is_alive():
            self.join(STOP_SECONDS)
        if not self.is_alive():
            self._wakeup.close()

    def retire(self) -> None:
        """Hand over to another worker, because this one claims no more jobs."""
        self._dispatcher.retire()
        self._wakeup.wake()

    def child_status_changed(self, *, more_jobs: bool = False) -> None:
        """Wake the thread because a child became idle, died, or found *more_jobs* than it can take."""
        if more_jobs:
            self._dispatcher.more_jobs()
        self._wakeup.wake()

    def work(self) -> None:
        while not self._stopping.is_set():
            try:
                self._listen()
            except psycopg.Error as error:
                self._close()
                self._stopping.wait(self._outage.failed(error))
            except Exception:  # top of the thread; polling continues regardless
                logger.exception("Listening for notifications failed; retrying.")
                self._close()
                self._stopping.wait(1.0)
        self._close()

    def _listen(self) -> None:
        connection = self._session.connection
        if not connection.is_direct and not self._receives_notifications(connection):
            self._outage.recovered()
            self._fall_back_to_polling()
            return
        if not connection.is_direct:
            self._session.identify()
        connection.add_notify_handler(self._received.append)  # for those that arrive with a statement's result
        # Commit this before trying any lock: an enqueue that finds a lock taken relies on its holder listening.
        execute(
            connection, f"LISTEN {CHANNEL}; LISTEN {CANCEL_CHANNEL}; LISTEN {HANDOVER_CHANNEL}; LISTEN {STACK_CHANNEL}"
        )
        self._dispatcher.open(connection)
        self._outage.recovered()
        if self._has_warned:
            self._has_warned = False
            logger.info("Notifications are arriving again.")
        self._children.wake_one()  # for jobs enqueued before listening began
        check_at = clock.now() + CHECK_SECONDS
        while not self._stopping.is_set():
            connection.check_writable()  # after a switchover, notifications are sent on the new primary
            self._dispatch(connection.info.backend_pid)
            pause = self._dispatcher.run_once()
            if not self._received:
                self._wait(connection, min(pause, max(check_at - clock.now(), 0.0)))
            if clock.now() > check_at:
                self._dispatcher.locks.check()
                check_at = clock.now() + CHECK_SECONDS

    def _wait(self, connection: WatchedConnection, seconds: float) -> None:
        """Wait for a notification or another event, for at most *seconds*."""
        self._wakeup.wait(seconds, [connection.fileno(), *self._dispatcher.locks.descriptors])
        connection.pgconn.consume_input()  # raises if the connection is lost
        while (notification := connection.pgconn.notifies()) is not None:
            channel, payload = (text.decode(connection.info.encoding) for text in notification[::2])
            self._received.append(psycopg.Notify(channel, payload, notification.be_pid))

    def _dispatch(self, own_pid: int) -> None:
        """Handle the received notifications. Any number of new jobs wakes one child."""
        received, self._received[:] = list(self._received), []
        if any(notification.channel == CANCEL_CHANNEL for notification in received):
            self._check_claims()
        for notification in received:
            if notification.channel == STACK_CHANNEL:
                self._show_stack(notification.payload)
        if any(notification.channel == HANDOVER_CHANNEL and notification.pid != own_pid for notification in received):
            self._dispatcher.handed_over()
        serves = self._config.queues.serves
        if any(notification.channel == CHANNEL and serves(notification.payload) for notification in received):
            self._dispatcher.job_enqueued()

    def _receives_notifications(self, connection: WatchedConnection) -> bool:
        """
        Return whether notifications reach *connection* while it is idle.

        LISTEN is tried only if the server session is not shared, because another client would inherit it. A second
        connection sends the probe: one sent on the same connection could arrive with the statement's result even
        through a pooler that drops notifications otherwise.
        """
        if poolers.share_server_sessions(connection, self._probe_session.connection):
            self._advise_on_reuse(is_transaction_mode=True)
            return False
        self._advise_on_reuse(is_transaction_mode=False)
        channel = f"{CHANNEL}_probe_{secrets.token_hex(8)}"
        connection.execute(f"LISTEN {channel}")
        self._probe_session.connection.execute(f"NOTIFY {channel}")
        self._probe_session.close()
        received = list(connection.notifies(timeout=PROBE_SECONDS, stop_after=1))
        connection.execute(f"UNLISTEN {channel}")
        return bool(received)

    def _advise_on_reuse(self, *, is_transaction_mode: bool) -> None:
        """Log what the pooler's mode means for the connections of tasks, unless it is the same as before."""
        if is_transaction_mode == self._is_transaction_mode:
            return
        self._is_transaction_mode = is_transaction_mode
        reuse = Reuse(self._config.reuse_connections)
        if is_transaction_mode and (advice := poolers.reuse_advice(reuse)):
            logger.info("%s", advice)
        elif not is_transaction_mode and (warning := poolers.session_mode_warning(reuse)):
            logger.warning("%s %s", warning, poolers.SESSION_MODE_HINT)

    def _fall_back_to_polling(self) -> None:
        """Warn once that notifications do not arrive, and wait until it is time to probe again."""
        self._close()
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "Notifications do not arrive: database %r appears to be behind a pooler in transaction mode. The "
                "worker polls for jobs every %g s, and cancellations reach running jobs late. To avoid these delays, "
                "connect directly or through a pooler in session mode.",
                self._config.database,
                self._config.poll,
            )
            if text := poolers.tenant_warning(self._config.database):
                logger.warning("%s", text)
        self._stopping.wait(PROBE_AGAIN_SECONDS * random.uniform(0.8, 1.2))

    def _close(self) -> None:
        self._dispatcher.close()
        self._received.clear()
        for session in self.sessions:
            session.close()
