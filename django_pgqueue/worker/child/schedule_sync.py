"""
Import the project's tasks and declare their schedules in the database, on a thread in each child.

The supervisor enqueues scheduled jobs, but it also renews leases, so it must not import project code: an import can
hang. In a child, a hanging import only delays the first jobs by a few seconds. They wait because they would import the
same modules concurrently, and Python can then give one thread a partially initialized module.
"""

import logging
import os
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import psycopg

from django_pgqueue import registry
from django_pgqueue.compat import InvalidTask, task_backends
from django_pgqueue.core.conf import Options
from django_pgqueue.db.connection import Session
from django_pgqueue.db.declarations import declare, named_after_tasks
from django_pgqueue.execution import startup
from django_pgqueue.registry import dormant_schedule_modules, import_task_modules
from django_pgqueue.schedules import declared
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.threads import RestartingThread

logger = logging.getLogger("django_pgqueue")

IMPORT_SECONDS = 10.0
REPEAT_SECONDS = 30.0  # the tables may not exist yet, or a restore may have lost the declaration


class ScheduleSync(RestartingThread):
    """Declares schedules under the name *worker*, which is where the supervisor looks them up."""

    def __init__(self, config: WorkerConfig, worker: str) -> None:
        super().__init__("pgqueue-schedule-sync")
        self._config = config
        self._worker = worker
        self._has_imported = threading.Event()
        self._is_due = threading.Event()
        self._is_stopping = False

    def stop(self) -> None:
        """Ask the thread to exit after the current import or write."""
        self._is_stopping = True
        self._is_due.set()

    def repeat(self) -> None:
        """Write the declaration again if it is missing, as it may be after a failover. Thread-safe."""
        self._is_due.set()

    def wait_for_imports(self) -> None:
        """Wait until the tasks are imported, for at most IMPORT_SECONDS."""
        if not self._has_imported.wait(IMPORT_SECONDS):
            logger.warning(
                "The project's tasks are still being imported after %.0f s. Jobs run in the meantime, but this "
                "worker's schedules wait for the import.",
                IMPORT_SECONDS,
            )

    def work(self) -> None:
        with startup.continued():
            is_complete = import_task_modules()
        try:  # Read them before any job runs, because a job may import a module that declares further schedules.
            definitions = definitions_of(self._config.backend)
            for name, hint in dormant_schedule_modules(are_imported=True).items() if is_complete else ():
                logger.warning(
                    "The schedules in %s do not run because workers do not import that module. %s", name, hint
                )
        finally:
            self._has_imported.set()
        session = Session(self._config.database, f"pgqueue schedules {os.getpid()}")
        has_declared = False
        while True:
            self._is_due.clear()
            try:
                with session.single() as connection:
                    existing = named_after_tasks(connection, self._config.backend)
                add_former_names(definitions, existing)
                with session.transaction() as connection:
                    # A repeated declaration must not replace one from a newer child.
                    declare(connection, self._worker, definitions, is_complete=is_complete, replace=not has_declared)
                has_declared = True
            except psycopg.Error as error:  # the supervisor logs database problems
                logger.debug("Could not declare schedules: %s", error)
            finally:
                session.close()
            if not self._is_stopping:
                # If the declaration were lost, the schedules would stop silently, so repeat it unless there are none.
                self._is_due.wait(None if has_declared and not definitions else REPEAT_SECONDS)
            if self._is_stopping:
                return


def definitions_of(backend: str) -> dict[str, dict[str, Any]]:
    """Return the stored form of the schedules that imported modules declare for *backend*, by name."""
    max_attempts = Options.parse(backend, task_backends[backend].options).max_attempts
    definitions = {}
    for schedule in declared.values():
        if schedule.task.backend != backend:
            continue
        try:
            registry.check_reachable(schedule.task)
        except InvalidTask as error:
            logger.error("The schedule %r does not run. %s", schedule.name, error)
        else:
            definitions[schedule.name] = schedule.definition(max_attempts)
    return definitions


def add_former_names(definitions: dict[str, dict[str, Any]], existing: Iterable[str]) -> None:
    """Add to *definitions* the *existing* schedule names that are former paths of a renamed task."""
    former: dict[str, list[str]] = {}
    for name in sorted(set(existing) - definitions.keys()) if definitions else ():
        with suppress(registry.UnknownTask):
            former.setdefault(registry.find(name).module_path, []).append(name)
    for name in former.keys() & definitions.keys():
        definitions[name]["former_names"] = former[name]
