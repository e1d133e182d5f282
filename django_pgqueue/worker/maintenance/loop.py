"""
The supervisor's maintenance thread.

The thread runs a list of routines, from renewing leases (the most urgent) through recovering jobs and pruning to
enqueuing scheduled jobs. Each routine does one short step at a time, and the most urgent one that is due always runs
next. Leases are therefore renewed on time even if another routine has a long backlog or keeps failing.

There is no leader: every worker runs every routine. That is safe because each statement rechecks the rows it changes
while holding their locks.
"""

import json
import logging
import os
import random
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from queue import SimpleQueue

import psycopg

from django_pgqueue.core import clock
from django_pgqueue.db import workers
from django_pgqueue.db.base import is_lock_conflict, is_privilege_missing, is_schema_missing
from django_pgqueue.db.leases import Running
from django_pgqueue.db.reconnect import UNAVAILABLE_ERRORS, Outage, describe
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.quarantine import Quarantine
from django_pgqueue.worker.threads import RestartingThread

from .admission_repair import AdmissionRepair
from .expirer import Expirer
from .heartbeat import Heartbeat
from .pause_watcher import Drain, PauseWatcher
from .pruner import EffectPruner, Pruner
from .recovery import DeadChild, DeadChildren, DeadLetters, DeadWorkers
from .scheduler import Scheduler
from .session import MaintenanceSession
from .stats_writer import StatsWriter

logger = logging.getLogger("django_pgqueue")

LOCK_CONFLICT_PAUSE_SECONDS = 1.0
NOT_READY_PAUSE_SECONDS = 60.0
CHECK_PAUSE_SECONDS = 0.1  # the minimum between two checks for lost claims, however many jobs are cancelled
NEVER = float("inf")


class Routine:
    """
    A recurring maintenance step. *run* returns the seconds until it is due again.

    Jobs run without a routine that *is_optional*, so it may wait quietly for a missing table or privilege.
    """

    def __init__(self, run: Callable[[], float], *, is_optional: bool = False) -> None:
        self.run = run
        self.is_optional = is_optional
        self.next_at = 0.0
        self.errors = Outage(logging.WARNING)  # failures other than an unavailable database


class MaintenanceThread(RestartingThread):
    """Run the maintenance routines of the worker *name*. *children* returns its live child processes."""

    def __init__(
        self, config: WorkerConfig, name: str, children: Callable[[], list[ChildProcess]], drain: Drain | None = None
    ) -> None:
        super().__init__("pgqueue-maintenance")
        self.session = MaintenanceSession(config)
        self._config = config
        self._worker_name = name
        self._children = children
        self._drain = drain or Drain()
        self._was_claiming = True  # according to the last report
        self._wake = threading.Event()
        self._is_stopping = False
        self._reported_deaths: SimpleQueue[DeadChild] = SimpleQueue()
        self._is_check_requested = False
        self._checked_at = 0.0
        self._not_ready: set[Routine] = set()
        self._loop_ok_at = clock.now()

        self.stats_writer = StatsWriter(self.session)
        self._dead_letters = DeadLetters(children)
        self._heartbeat = Heartbeat(config, self.session, children)
        unrecoverable = Quarantine("recovered")
        self._dead_children = DeadChildren(config, self.session, unrecoverable, self._record_failures)
        self._dead_workers = DeadWorkers(config, self.session, self._heartbeat, unrecoverable, self._record_failures)
        pruner = Pruner(config, self.session)
        self._quarantines = (self._heartbeat.quarantine, unrecoverable, pruner.quarantine)

        self._renewing = Routine(self._renew)
        self._retrying_renewal = Routine(self._heartbeat.retry_skipped)
        self._checking = Routine(self._check_claims)
        self._recovering = Routine(self._dead_children.recover_next)
        self._scheduler = Scheduler(config, name, self.session)
        self._pause_watcher = PauseWatcher(config, name, self.session, children, self._drain)
        self._expirer = Expirer(self.session, self.stats_writer.add)
        self._reporting = Routine(self._report_worker)
        # In order of urgency.
        self._routines = [
            self._renewing,
            self._retrying_renewal,
            self._checking,
            self._recovering,
            Routine(self._watch_pauses, is_optional=True),
            Routine(self._dead_workers.recover),
            self._reporting,
            Routine(self._dead_letters.send),
            Routine(self._expirer.expire),
            Routine(pruner.prune),
            Routine(EffectPruner(self.session).prune, is_optional=True),
            Routine(AdmissionRepair(name, self.session).repair),
            Routine(self.stats_writer.append_due, is_optional=True),
            Routine(self._scheduler.run_once, is_optional=True),  # last, because it doesn't pause while ticks are due
        ]

    # ---- Called by other threads

    def report(self, child: DeadChild) -> None:
        """Request recovery of a dead child's jobs."""
        self._reported_deaths.put(child)
        self._wake.set()

    def check_claims(self) -> None:
        """Request a check for lost claims, because running jobs were cancelled on some worker."""
        self._is_check_requested = True
        self._wake.set()

    def stop(self, timeout: float) -> None:
        """Finish recovering dead children's jobs and delete the worker's row. Wait up to *timeout* seconds."""
        self._is_stopping = True
        self._wake.set()
        self.join(timeout)

    # ---- The loop

    def work(self) -> None:
        # An outage may have just ended, in which case other workers are still reconnecting.
        self.session.reconnected_at = clock.now()
        while not self._is_stopping or self._dead_children or not self._reported_deaths.empty():
            self._handle_requests()
            routines = [self._recovering] if self._is_stopping else self._routines
            now = clock.now()
            due = next((routine for routine in routines if routine.next_at <= now), None)
            if due is not None:
                self._do(due)
            else:
                self._sleep(min(routine.next_at for routine in routines) - now)
        self._scheduler.end()
        self._deregister()
        self.session.close()

    def _handle_requests(self) -> None:
        while not self._reported_deaths.empty():
            self._dead_children.add(self._reported_deaths.get())
            self._recovering.next_at = 0.0
        if self._is_check_requested:
            self._is_check_requested = False
            self._checking.next_at = min(self._checking.next_at, self._checked_at + CHECK_PAUSE_SECONDS)

    def _do(self, routine: Routine) -> None:
        was_unavailable = self.session.is_unavailable
        try:
            pause = self._run_if_ready(routine)
            routine.errors.recovered()
            for quarantine in self._quarantines:
                quarantine.report(self.session, self._worker_name)
        except UNAVAILABLE_ERRORS as error:
            if not is_lock_conflict(error):  # every other routine would fail too
                self._sleep(min(self.session.failed(error), self._config.renewal_interval))
                return
            pause = min(LOCK_CONFLICT_PAUSE_SECONDS, self._config.renewal_interval / 2)
        except Exception as error:  # one failing routine must not stop the others
            self.session.close()
            pause = routine.errors.failed(error)
        if was_unavailable and not self.session.is_unavailable:
            self._renewing.next_at = 0.0  # the children can't claim until leases have been renewed
        routine.next_at = clock.now() + pause

    def _run_if_ready(self, routine: Routine) -> float:
        try:
            pause = routine.run()
        except psycopg.Error as error:
            if not (routine.is_optional and (is_schema_missing(error) or is_privilege_missing(error))):
                raise
            if not self._not_ready:
                logger.warning(
                    "Schedules, pauses or statistics cannot run yet. Jobs are not affected. %s", describe(error)
                )
            self._not_ready.add(routine)
            return NOT_READY_PAUSE_SECONDS
        if self._not_ready == {routine}:
            logger.info("Schedules, pauses and statistics are now running.")
        self._not_ready.discard(routine)
        return pause

    def _sleep(self, seconds: float) -> None:
        self._wake.wait(seconds)
        self._wake.clear()

    # ---- Routines without a module of their own

    def _renew(self) -> float:
        pause = self._heartbeat.renew()
        self._retrying_renewal.next_at = clock.now() + self._heartbeat.retry_in
        return pause

    def _check_claims(self) -> float:
        self._checked_at = clock.now()
        self._heartbeat.check()
        return NEVER  # until check_claims() is called

    def _record_failures(self, jobs: Sequence[Running]) -> None:
        """Count the attempts of *jobs*, which failed with their process, and queue signals for the dead letters."""
        self.stats_writer.add_lost(jobs)
        self._dead_letters.add(jobs)

    def _watch_pauses(self) -> float:
        pause = self._pause_watcher.poll()
        if self._pause_watcher.has_expiring_jobs:
            self._expirer.wake()
        if self._is_claiming() != self._was_claiming:
            self._reporting.next_at = 0.0
        return pause

    def _is_claiming(self) -> bool:
        return not self._drain.is_confirmed(self._children())

    def _report_worker(self) -> float:
        config = self._config
        report = workers.WorkerReport(
            name=self._worker_name,
            hostname=socket.gethostname(),
            process_id=os.getpid(),
            backend=config.backend,
            queues=str(config.queues),
            serves=json.dumps(asdict(config.queues)),
            concurrency=config.slots,
            seconds_since_loop=clock.now() - self._last_healthy_iteration(),
            max_connections=config.connections,
            drained_at=self._drain.drained_at,
            is_claiming=self._is_claiming(),
        )
        with self.session.single() as connection:
            workers.report_worker(connection, report)
        self._was_claiming = report.is_claiming
        return min(config.renewal_interval * random.uniform(0.8, 1.0), workers.REPORT_SECONDS)

    def _last_healthy_iteration(self) -> float:
        """
        Return the monotonic time of the slowest control loop's last iteration without a database error.

        The time doesn't advance while a child is missing or hasn't completed an iteration yet.
        """
        timestamps = [child.vitals().database_ok_at for child in self._children()]
        if len(timestamps) >= (1 if self._config.burst else self._config.processes):
            self._loop_ok_at = max(self._loop_ok_at, min(timestamps))
        return self._loop_ok_at

    def _deregister(self) -> None:
        try:
            with suppress(psycopg.ProgrammingError):  # a missing table or privilege
                self.stats_writer.append()
            with self.session.transaction() as connection:
                workers.delete_worker(connection, self._worker_name)
        except psycopg.Error as error:
            logger.debug("Could not write the worker's final statistics or delete its row: %s", error)
