"""
The process that ``runworker`` starts. It keeps children running, and runs no task itself.

The main thread sleeps until a signal arrives, or until a child says something or ends. It does not use the database
while there are children, so a database that does not answer delays no signal. That is for `MaintenanceThread` and `Listener`.
"""

import logging
import os
import random
import secrets
import socket
import time

import psycopg

from django_pgqueue.db import capacity
from django_pgqueue.db.base import is_lock_conflict
from django_pgqueue.db.connection import Session
from django_pgqueue.db.reconnect import Outage
from django_pgqueue.db.scan import scan_queues
from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.maintenance.loop import MaintenanceThread

from ..config import WorkerConfig
from ..logs import LogWriter
from ..watchdog import Watchdog
from .hangs import KILL_AFTER_SECONDS
from .listener import Listener
from .os_signals import EXIT_FORCED, ShutdownSignals, reap_orphans
from .restarts import MAX_EARLY_DEATHS, ChildManager
from .stack_requests import StackRequests

logger = logging.getLogger("django_pgqueue")

CHECK_SECONDS = 1.0
MAINTENANCE_STOP_SECONDS = 5.0  # at the end, to take back the jobs of dead children
MIN_DRAINING_SUSPECTS = (
    3  # children that may finish their last jobs at the same time, since a task was interrupted in them
)

EXIT_OK = 0
EXIT_CHILD_CANNOT_START = 1


class Supervisor:
    """Runs one worker, in the main thread. *signals* may be watched already."""

    def __init__(self, config: WorkerConfig, signals: ShutdownSignals | None = None) -> None:
        self._config = config
        self._name = f"{socket.gethostname()[:180]}:{os.getpid()}:{secrets.token_hex(4)}"
        self._signals = signals or ShutdownSignals()
        self._stop_by: float | None = None
        self._maintenance = MaintenanceThread(config, self._name, self._children)
        self._listener = Listener(
            config,
            self._children,
            self._wake_one,
            self._wake_one_idle,
            self._maintenance.check_claims,
            StackRequests(config, self._name, self._children).handle,
        )
        self._session = Session(config.database, f"pgqueue start {os.getpid()}")
        self._watchdog = Watchdog([self._session, self._maintenance.session, *self._listener.sessions])
        self._poll_at = 0.0  # monotonic; when to have the next child look for jobs
        self._managers = [self._new_manager() for _ in range(config.processes)]

    def run(self) -> int:
        """Work until told to stop, or in burst mode until nothing is left; return the process's exit code."""
        with LogWriter().writing():
            return self._work()

    def _work(self) -> int:
        self._signals.watch()
        logger.info(
            "Worker %s starts: queues %s, %d slots in %d processes, database %r.",
            os.getpid(),
            self._config.queues,
            self._config.slots,
            self._config.processes,
            self._config.database,
        )
        self._watchdog.start()
        try:
            if not self._wait_for_database():
                return EXIT_OK
            self._maintenance.start()
            self._listener.start()
            try:
                code = self._supervise()
            finally:
                self._listener.stop()
                self._maintenance.stop(MAINTENANCE_STOP_SECONDS)
        finally:
            self._watchdog.stop()
        logger.info("Worker %s ends.", os.getpid())
        return code

    # ---- the children

    def _supervise(self) -> int:
        self._signals.is_supervised = True
        while True:
            if self._signals.count and self._stop_by is None:
                self._begin_stop("Stopping: no more jobs are claimed, running ones have %g s.", self._config.grace)
            if self._signals.count > 1:
                return self._force_stop()
            for manager in self._managers:
                self._poll_child(manager)
            self._replace_retired()
            if time.monotonic() >= self._poll_at:
                self._poll_at = time.monotonic() + self._config.poll * random.uniform(0.8, 1.2)
                self._request_poll()
            reap_orphans([child.pid for child in self._children()])
            has_given_up = any(manager.gave_up for manager in self._managers)
            if self._stop_by is None and has_given_up:
                self._begin_stop("A child died %d times before it could start; giving up.", MAX_EARLY_DEATHS)
            if all(manager.is_finished for manager in self._managers):
                return EXIT_CHILD_CANNOT_START if has_given_up else EXIT_OK
            if self._stop_by is not None and time.monotonic() > self._stop_by + KILL_AFTER_SECONDS:
                logger.warning("A child has not ended in its grace period and is killed.")
                self._kill_all()
                continue
            self._sleep(self._seconds_to_sleep())

    def _new_manager(self) -> ChildManager:
        return ChildManager(self._config, self._name, self._maintenance.report, self._maintenance.stats_writer.add)

    def _poll_child(self, manager: ChildManager) -> None:
        child = manager.child
        status = manager.poll()
        has_died = child is not None and manager.child is not child
        # A dead child may have been told of jobs, and not have looked for them.
        if has_died:
            self._wake_one(exclude=manager.child)
        elif status.has_more_jobs:
            self._wake_one(exclude=manager.child, claim_at_once=False)
        if status.has_more_jobs or status.is_idle or has_died:
            self._listener.child_status_changed(more_jobs=status.has_more_jobs or has_died)

    def _replace_retired(self) -> None:
        """
        Start another child beside each one that claims no more, because its last jobs may take hours.

        Only so many at a time, as many as there are processes, are left to their last jobs, or a worker that often
        replaces its children would have a process for each long job. The others are replaced when they have ended.

        A suspect child claims on until it is replaced. One is replaced after the other, and only when the last
        successor is ready, so that some child claims even if many tasks are interrupted at once.
        """
        self._managers = [manager for manager in self._managers if not (manager.has_successor and manager.is_finished)]
        draining = sum(manager.has_successor for manager in self._managers)
        for manager in [*self._managers]:
            if self._stop_by is not None:
                return
            limit = self._config.processes
            if manager.child is not None and manager.child.is_suspect:
                is_one_starting = any(other.is_starting for other in self._managers)
                limit = 0 if is_one_starting else max(limit, MIN_DRAINING_SUSPECTS)
            if draining < limit and manager.hand_over():
                draining += 1
                self._managers.append(self._new_manager())

    def _seconds_to_sleep(self) -> float:
        restarts = [
            manager.restart_at for manager in self._managers if manager.child is None and not manager.is_finished
        ]
        return min(CHECK_SECONDS, max(min([*restarts, self._poll_at]) - time.monotonic(), 0.0))

    def _begin_stop(self, reason: str, *values: float) -> None:
        logger.log(logging.INFO if self._signals.count else logging.ERROR, reason, *values)
        self._stop_by = time.monotonic() + self._config.grace
        self._listener.retire()
        for manager in self._managers:
            manager.stop(self._config.grace)

    def _force_stop(self) -> int:
        """End at once, after a second signal. The jobs that were running go back."""
        logger.warning("Stopping at once.")
        self._kill_all()
        return EXIT_FORCED

    def _kill_all(self) -> None:
        for manager in self._managers:
            manager.kill()

    def _sleep(self, seconds: float) -> None:
        self._signals.sleep(seconds, [child.status_pipe for child in self._children()])

    def _children(self) -> list[ChildProcess]:
        return [child for manager in self._managers if (child := manager.child) is not None]

    def _wake_one(self, exclude: ChildProcess | None = None, *, claim_at_once: bool = True) -> None:
        """
        Wake the child with the most free slots. It claims at once if *is_sure*, and otherwise first looks for a job.

        If it finds more jobs than it can take, it says so, and the next child is woken. When no child has a free slot,
        all are woken, so that each looks as soon as it has one. Also called by the listener's thread.
        """
        children = [child for child in self._children() if child is not exclude and child.takes_jobs]
        if len(children) > 1:
            free = {child: self._config.concurrency - child.held_count() for child in children}
            # Among equals the child whose last look was the longest ago, because each may look only so often.
            idlest = max(children, key=lambda child: (free[child], -child.vitals().idle_since))
            children = [idlest] if free[idlest] > 0 else children
        for child in children:
            if claim_at_once:
                child.wake()
            else:
                child.request_scan()

    def _wake_one_idle(self) -> None:
        """Wake the child whose last look for jobs was the latest. Called by the listener's thread."""
        idle_since = {child: child.vitals().idle_since for child in self._children() if child.takes_jobs}
        latest = max(idle_since, key=idle_since.__getitem__, default=None)
        if latest is not None and idle_since[latest]:
            latest.wake()

    def _request_poll(self) -> None:
        """
        Have one child with a free slot look for jobs, since a notification may have been lost.

        The children take turns, because one that hangs may have the most free slots.
        """
        for _ in self._managers:
            self._managers.append(self._managers.pop(0))
            child = self._managers[-1].child
            if child is not None and child.takes_jobs and child.held_count() < self._config.concurrency:
                child.request_scan()
                return

    # ---- before the first child

    def _wait_for_database(self) -> bool:
        """Wait until the tables can be read. Return False if a signal came first."""
        outage = Outage(logging.WARNING)
        while not self._signals.count:
            try:
                with self._session.transaction() as connection:
                    scan_queues(connection, [])
                outage.recovered()
                self._check_capacity()
                self._session.close()
                return True
            except psycopg.Error as error:
                self._session.close()
                self._sleep(CHECK_SECONDS if is_lock_conflict(error) else outage.failed(error))
        return False

    def _check_capacity(self) -> None:
        """Warn if the workers can need more connections than the server allows. A pooler has limits of its own."""
        try:
            with self._session.single() as connection:
                if connection.is_direct and (text := capacity.oversubscription(connection, self._config.connections)):
                    logger.warning("%s %s", text, capacity.OVERSUBSCRIBED_HINT)
        except psycopg.Error as error:  # upkeep reports missing migrations and privileges
            logger.debug("Could not read the connection limits: %s", error)
