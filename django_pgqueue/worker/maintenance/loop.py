"""
The supervisor's thread that keeps the tables in order.

Its duties are, the most urgent first: renew the leases of what the children hold, and see which claims are lost
(`renewals`); take back the jobs of dead children and dead workers (`deaths`); report this worker; delete old jobs and
effects (`pruner`); append what was counted (`figures_writer`); enqueue the jobs of schedules (`scheduler`). It does one
small part at a time, always of the most urgent duty that is due. So leases are renewed in time, however long a backlog
is, and also when another duty fails.

Every worker does all of this at the same time, and none is the leader. Each statement checks the rows that it changes,
under their locks.
"""

import json
import logging
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict
from queue import SimpleQueue

import psycopg

from django_pgqueue.db import maintenance
from django_pgqueue.db.base import is_lock_conflict
from django_pgqueue.db.leases import Running
from django_pgqueue.db.reconnect import UNAVAILABLE_ERRORS, Outage
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.quarantine import Quarantine
from django_pgqueue.worker.threads import RestartingThread

from .admission_repair import LaneRepair
from .heartbeat import Heartbeat
from .pause_watcher import PausedQueues
from .pruner import EffectPruner, Pruner
from .recovery import DeadChild, DeadChildren, DeadLetters, DeadWorkers
from .scheduler import Scheduler
from .session import MaintenanceSession
from .stats_writer import StatsWriter

logger = logging.getLogger("django_pgqueue")

LOCK_CONFLICT_PAUSE_SECONDS = 1.0
CHECK_PAUSE_SECONDS = 0.1  # between two checks of the claims, however many jobs are cancelled
REPORT_SECONDS = 10.0  # `health` expects a report at least as often
NEVER = float("inf")


class Routine:
    """Something to do again and again. *do* returns the seconds until it is due next."""

    def __init__(self, do: Callable[[], float]) -> None:
        self.do = do
        self.next_at = 0.0
        self.errors = Outage(logging.WARNING)  # while it fails, although the database is there


class MaintenanceThread(RestartingThread):
    """For the worker *name*. *children* returns those of its children that live now."""

    def __init__(self, config: WorkerConfig, name: str, children: Callable[[], list[ChildProcess]]) -> None:
        super().__init__("pgqueue-upkeep")
        self.session = MaintenanceSession(config)
        self._config = config
        self._worker_name = name
        self._children = children
        self._wake = threading.Event()
        self._is_stopping = False
        self._deaths: SimpleQueue[DeadChild] = SimpleQueue()
        self._was_told_to_check = False
        self._checked_at = 0.0
        self._turned_at = time.monotonic()

        self.stats_writer = StatsWriter(self.session)
        self._dead_letters = DeadLetters(children)
        self._heartbeat = Heartbeat(config, self.session, children)
        not_taken_back = Quarantine("taken back")
        self._dead_children = DeadChildren(config, self.session, not_taken_back, self._note_failures)
        self._dead_workers = DeadWorkers(config, self.session, self._heartbeat, not_taken_back, self._note_failures)
        pruner = Pruner(config, self.session)
        self._refusals = (self._heartbeat.refusals, not_taken_back, pruner.refusals)

        self._renewing = Routine(self._heartbeat.renew)
        self._checking = Routine(self._check_claims)
        self._taking_back = Routine(self._dead_children.take_back_next)
        self._scheduler = Scheduler(config, name, self.session)
        paused_queues = PausedQueues(config, name, self.session, children)
        others = (
            paused_queues.look,
            self._dead_workers.recover,
            self._report_worker,
            self._dead_letters.tell,
            pruner.prune,
            EffectPruner(self.session).prune,
            LaneRepair(name, self.session).repair,
            self.stats_writer.append_due,
            self._scheduler.turn,  # the last, because it makes no pause while ticks are due
        )
        self._duties = [
            self._renewing,
            self._checking,
            self._taking_back,
            *map(Routine, others),
        ]  # the most urgent first

    # ---- for other threads

    def report(self, child: DeadChild) -> None:
        """Have the jobs of a dead child taken back."""
        self._deaths.put(child)
        self._wake.set()

    def check_claims(self) -> None:
        """Have the claims of the children checked soon, because running jobs were cancelled somewhere."""
        self._was_told_to_check = True
        self._wake.set()

    def stop(self, patience: float) -> None:
        """Take back the jobs of dead children within *patience* seconds, remove the worker's row, and end."""
        self._is_stopping = True
        self._wake.set()
        self.join(patience)

    # ---- the thread

    def work(self) -> None:
        # An outage may just have ended, so that other workers are still on their way back.
        self.session.back_at = time.monotonic()
        while not self._is_stopping or self._dead_children or not self._deaths.empty():
            self._heed_other_threads()
            duties = [self._taking_back] if self._is_stopping else self._duties
            now = time.monotonic()
            due = next((duty for duty in duties if duty.next_at <= now), None)
            if due is not None:
                self._do(due)
            else:
                self._sleep(min(duty.next_at for duty in duties) - now)
        self._scheduler.end()
        self._say_goodbye()
        self.session.close()

    def _heed_other_threads(self) -> None:
        while not self._deaths.empty():
            self._dead_children.add(self._deaths.get())
            self._taking_back.next_at = 0.0
        if self._was_told_to_check:
            self._was_told_to_check = False
            self._checking.next_at = min(self._checking.next_at, self._checked_at + CHECK_PAUSE_SECONDS)

    def _do(self, duty: Routine) -> None:
        was_away = self.session.is_away
        try:
            pause = duty.do()
            duty.errors.recovered()
            for refusals in self._refusals:
                refusals.report(self.session, self._worker_name)
        except UNAVAILABLE_ERRORS as error:
            if not is_lock_conflict(error):  # no other duty can be done, either
                self._sleep(min(self.session.failed(error), self._config.renewal_interval))
                return
            pause = min(LOCK_CONFLICT_PAUSE_SECONDS, self._config.renewal_interval / 2)
        except Exception as error:  # a thread begins here; the other duties are done all the same
            self.session.close()
            pause = duty.errors.failed(error)
        if was_away and not self.session.is_away:
            self._renewing.next_at = 0.0  # until then the children may claim nothing
        duty.next_at = time.monotonic() + pause

    def _sleep(self, seconds: float) -> None:
        self._wake.wait(seconds)
        self._wake.clear()

    # ---- what has no module of its own

    def _check_claims(self) -> float:
        self._checked_at = time.monotonic()
        self._heartbeat.check()
        return NEVER  # but when told to

    def _note_failures(self, jobs: Sequence[Running]) -> None:
        """Count the attempts of *jobs*, which failed with their process, and have the dead letters announced."""
        self.stats_writer.add_lost(jobs)
        self._dead_letters.add(jobs)

    def _report_worker(self) -> float:
        config = self._config
        report = maintenance.WorkerReport(
            name=self._worker_name,
            hostname=socket.gethostname(),
            process_id=os.getpid(),
            backend=config.backend,
            queues=str(config.queues),
            serves=json.dumps(asdict(config.queues)),
            concurrency=config.slots,
            seconds_since_loop=time.monotonic() - self._last_turn(),
            max_connections=config.connections,
        )
        with self.session.single() as connection:
            maintenance.report_worker(connection, report)
        return min(config.renewal_interval * random.uniform(0.8, 1.0), REPORT_SECONDS)

    def _last_turn(self) -> float:
        """
        Return when the slowest control loop last turned and the database did what it was asked, in monotonic time.

        That moment stands still while a child is missing or has not turned yet.
        """
        turns = [child.vitals().database_ok_at for child in self._children()]
        if len(turns) >= (1 if self._config.burst else self._config.processes):
            self._turned_at = max(self._turned_at, min(turns))
        return self._turned_at

    def _say_goodbye(self) -> None:
        try:
            self.stats_writer.append()
            with self.session.transaction() as connection:
                maintenance.delete_worker(connection, self._worker_name)
        except psycopg.Error as error:
            logger.debug("The worker's last figures are lost, or its row stays: %s", error)
