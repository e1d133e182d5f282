"""The maintenance routine that writes the worker's own row, which monitoring reads. No job depends on it."""

import logging
import os
import random
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass

import psycopg

from django_pgqueue.core import clock
from django_pgqueue.core.jsonb import dump_jsonb
from django_pgqueue.db import workers
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.ipc.process import ChildProcess

from .pause_watcher import Drain
from .session import MaintenanceSession
from .stats_writer import StatsWriter

logger = logging.getLogger("django_pgqueue")

ADMISSION_PROBLEM = "jobs with a key, a limit or dependencies are not admitted"  # Only the child knows the error.


@dataclass
class WorkerReporter:
    """
    Report the state of the worker *name* and of its live *children*.

    *failing_routines* returns the error of each, by name. *read_loop_ok_at* returns the time of the slowest control
    loop's last iteration without a database error. The supervisor sets *is_stopping* when the shutdown begins.
    """

    config: WorkerConfig
    name: str
    session: MaintenanceSession
    children: Callable[[], list[ChildProcess]]
    drain: Drain
    stats_writer: StatsWriter
    failing_routines: Callable[[], dict[str, str]]
    read_loop_ok_at: Callable[[], float]
    is_stopping: bool = False
    _loop_ok_at: float = 0.0  # until every control loop has run
    # According to the last report.
    _was_claiming: bool = True
    _was_admitting: bool = True

    @property
    def is_outdated(self) -> bool:
        """Whether something has changed that shouldn't wait for the next regular report."""
        has_become_ready = not self._loop_ok_at and self.read_loop_ok_at() > 0
        return (
            has_become_ready or self._is_claiming() != self._was_claiming or self._is_admitting() != self._was_admitting
        )

    def report(self) -> float:
        """Write the row. Return the seconds until the next report."""
        config = self.config
        self._loop_ok_at = max(self._loop_ok_at, self.read_loop_ok_at())
        blocked_since = [since for child in self.children() if (since := child.vitals().blocked_since)]
        failing = self.failing_routines()
        if not (is_admitting := self._is_admitting()):
            failing["admission"] = ADMISSION_PROBLEM
        report = workers.WorkerReport(
            name=self.name,
            hostname=socket.gethostname(),
            process_id=os.getpid(),
            backend=config.backend,
            queues=str(config.queues),
            serves=dump_jsonb(asdict(config.queues)),
            concurrency=config.slots,
            seconds_since_loop=clock.now() - self._loop_ok_at if self._loop_ok_at else None,
            max_connections=config.connections,
            drained_at=self.drain.drained_at,
            is_claiming=self._is_claiming(),
            is_stopping=self.is_stopping,
            failing_routines=failing,
            run_interval=config.interval,
            seconds_blocked=clock.now() - min(blocked_since) if blocked_since else None,
            replaces_runs=config.interval is not None or not config.burst,
        )
        with self.session.single() as connection:
            workers.report_worker(connection, report)
        self._was_claiming, self._was_admitting = report.is_claiming, is_admitting
        return min(config.renewal_interval * random.uniform(0.8, 1.0), workers.REPORT_SECONDS)

    def deregister(self) -> None:
        """Write the last statistics, and delete the row or, in cron mode, mark it as stopped."""
        try:
            with suppress(psycopg.ProgrammingError):  # a missing table or privilege
                self.stats_writer.append()
            if self.config.interval is not None:
                self.report()
            with self.session.transaction() as connection:
                end = workers.delete_worker if self.config.interval is None else workers.mark_stopped
                end(connection, self.name)
        except psycopg.Error as error:
            logger.debug("Could not write the worker's final statistics or delete its row: %s", error)

    def _is_claiming(self) -> bool:
        return not (self.is_stopping or self.drain.is_confirmed(self.children()))

    def _is_admitting(self) -> bool:
        return not any(child.vitals().admission_failing_at for child in self.children())
