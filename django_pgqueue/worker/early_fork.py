"""
``runworker --preload all``: fork the first fork server from the command's process, before it becomes the supervisor.

All processes then share one import of the settings, the models and the URLs. Only the server imports the remaining
tasks, because an import can hang.

The system checks import the URLs and template libraries before the tasks, and a new interpreter after them. Where that
would change which schedules run, `ForkServer` starts a new interpreter instead, as it does where forking is unsafe.
"""

import os
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn, Protocol

from django.apps import apps

from django_pgqueue import registry, schedules
from django_pgqueue.core.loggers import keeping_loggers_enabled

from . import entry, launch
from .child.main import main
from .child.startup.advice import is_patched_by_gevent
from .child.startup.obstacles import possible_obstacles, prepare_to_fork
from .child.startup.preload import serve_forks
from .ipc.fork_server import PR_SET_CHILD_SUBREAPER, ForkedProcess, Server, log_second_import
from .system import prctl, unix


class ImportWatch(Protocol):
    """What a task source's ``watch_early_imports()`` returns. Both methods describe what would change its schedules."""

    def after_checks(self) -> list[str]: ...

    def after_tasks(self) -> list[str]: ...


class EarlyFork:
    """Run the system checks inside `checking`, then call `start_server`. It refuses if there is a known *obstacle*."""

    def __init__(self, obstacle: str = "") -> None:
        self._obstacles = [obstacle] if obstacle else []
        self._watches: list[ImportWatch] = []
        self._before_checks: set[str] | None = None  # The threads and connections that the checks didn't cause.

    @contextmanager
    def checking(self) -> Iterator[None]:
        """The children inherit what the block imports, so prepare for that as a child does."""
        if registry.source_skips_checks():
            self._obstacles.append("CELERY_SKIP_CHECKS set without --skip-checks")
        registry.prepare_sources()
        with keeping_loggers_enabled():
            try:
                watches = (source.watch_early_imports() for source in registry.task_sources().values())
                self._watches = [watch for watch in watches if watch is not None]
            except Exception:  # The checks or the server report it.
                self._obstacles.append("a task source that can't be loaded")
            with suppress(OSError):  # Only Linux has /proc.
                self._before_checks = set(possible_obstacles(stdin=0))
            yield

    def start_server(self, restore_signals: Callable[[], None]) -> Server | None:
        """Fork a server, which waits for the supervisor's first message. Return ``None`` if that is unsafe."""
        if not prctl(PR_SET_CHILD_SUBREAPER, 1):  # `ForkServer` logs that it requires Linux.
            return None
        try:
            if differences := self._differences():
                log_second_import(f"the command has {' and '.join(differences)}")
            elif obstacles := prepare_to_fork(stdin=0):
                log_second_import(f"the command has {' and '.join(obstacles)}", self._remedy(obstacles))
            else:
                return self._fork(restore_signals)
        except OSError as error:
            log_second_import(f"the command could not fork ({error})")
        return None

    def _differences(self) -> list[str]:
        """Describe what this process has that a new interpreter wouldn't have."""
        return [
            *self._obstacles,
            *(
                f"the schedule {name!r} from outside a tasks module"
                for name in sorted(schedules.declared_outside_tasks)
            ),
            *(["gevent's patches"] if is_patched_by_gevent() else []),
            *(each for watch in self._watches for each in watch.after_checks()),
        ]

    def _remedy(self, obstacles: list[str]) -> str:
        """Suggest skipping the system checks if all *obstacles* appeared during them. They may have imported tasks."""
        if self._before_checks is None or self._before_checks.intersection(obstacles):
            return ""
        # Celery runs the checks again when it imports its tasks.
        for_celery = " and set CELERY_SKIP_CHECKS=1" if apps.is_installed("django_pgqueue.contrib.celery") else ""
        return (
            "This began during the system checks. If the cause is a tasks module or one of its imports, change that "
            f"module. Otherwise it may help to add --skip-checks{for_celery}, and run 'manage.py check' when you "
            "deploy. Jobs then miss the signal receivers that only your URLs, middleware or template libraries connect."
        )

    def _fork(self, restore_signals: Callable[[], None]) -> Server:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            if (pid := unix.os.fork()) == 0:
                self._serve(ours, theirs, restore_signals)
            return Server(ForkedProcess(pid), ours.dup(), is_early=True)

    def _serve(self, ours: socket.socket, theirs: socket.socket, restore_signals: Callable[[], None]) -> NoReturn:
        """Continue as `entry` does with ``--preload``. Never return to the code of ``manage.py``."""
        try:
            restore_signals()
            os.dup2(theirs.fileno(), 0)
            ours.close()
            theirs.close()
            sys.argv[:] = [entry.__file__, "--preload"]
            sys.path[:] = launch.import_paths()
            sys.modules["__main__"] = entry  # multiprocessing runs that module again in the processes that it spawns.
            serve_forks(launch.FROM_COMMAND, lambda: [each for watch in self._watches for each in watch.after_tasks()])
            main()
        except BaseException:
            sys.excepthook(*sys.exc_info())
        finally:
            os._exit(1)
