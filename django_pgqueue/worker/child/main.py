"""
Where the process of a child begins and ends.

Its standard input is a pipe from the supervisor. The first line says what to do, and the control loop reads the others.

The tasks of a project start processes, and register functions for the end of this one. So the child keeps the pipe and
its signal handlers to itself, and decides alone when it ends.
"""

import atexit
import gc
import os
import signal
import sys
import threading
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from io import TextIOWrapper
from typing import Any, TextIO

from django_pgqueue.core.queues import worker_name_from_owner
from django_pgqueue.db.base import may_reach_standby
from django_pgqueue.db.locks import TASK_SESSION
from django_pgqueue.worker.ipc.claim_table import ClaimTable
from django_pgqueue.worker.ipc.protocol import STARTED, STOP_SIGNALS, StartMessage
from django_pgqueue.worker.ipc.stack_file import StackFile

from ..config import WorkerConfig
from ..logs import configure_logging
from .loop import ControlLoop
from .schedule_sync import ScheduleSync

# While slots run short jobs, the control loop waits this long for the interpreter after each answer of the database.
# Python's default is 5 ms.
SWITCH_INTERVAL_SECONDS = 0.0005
# With more slots than this the time is longer, up to Python's default, because more threads would ask for it.
SWITCH_INTERVAL_SLOTS = 8

ATEXIT_SECONDS = 2.0  # for the functions that the project has registered with atexit


def main() -> None:
    """Be a child, and end the process."""
    code = 1
    if isinstance(sys.stdout, TextIOWrapper):  # it is None if it was closed
        sys.stdout.reconfigure(line_buffering=True)  # what a task prints is there at once, as in a terminal
    try:
        code = _serve(_take_over_stdin())
    except BaseException:
        sys.excepthook(*sys.exc_info())
    _run_exit_functions()
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    # A thread that still runs must not keep the process alive: the supervisor would renew its claims for ever.
    os._exit(code)


def _take_over_stdin() -> TextIO:
    """Return standard input, and leave an empty one: otherwise the subprocesses of tasks could read the orders."""
    commands = os.fdopen(os.dup(0), encoding="ascii")  # a duplicate is not inherited
    devnull = os.open(os.devnull, os.O_RDONLY)
    os.dup2(devnull, 0)
    os.close(devnull)
    return commands


def _serve(commands: TextIO) -> int:
    """Run a control loop as the first line of *orders* says. Return the exit code."""
    start = StartMessage.from_line(commands.readline())
    config = start.config
    _restore_python_path(start.python_path)
    pipes = [start.status_pipe, start.wake_pipe]
    if start.figures is not None:
        pipes.append(start.figures)
    for descriptor in pipes:
        os.set_blocking(descriptor, False)
    stack_file = None if start.stack_file is None else StackFile(start.stack_file)
    for inherited in (*pipes, start.claim_table, start.stack_file):
        if inherited is not None:
            os.set_inheritable(inherited, False)
    loops: list[ControlLoop] = []  # empty until there is one

    def stop(signum: int, frame: Any) -> None:
        if not loops:
            os._exit(0)  # nothing is claimed yet
        loops[0].stop(config.grace)

    _handle_signals(stop)
    sys.setswitchinterval(
        min(SWITCH_INTERVAL_SECONDS * max(config.concurrency / SWITCH_INTERVAL_SLOTS, 1), sys.getswitchinterval())
    )
    _set_up_django()
    _adapt_databases(config, start.owner)
    configure_logging(config.log_level)
    schedule_sync = ScheduleSync(config, worker_name_from_owner(start.owner))
    if not config.burst:
        schedule_sync.start()
        schedule_sync.wait_for_imports()
    claim_table = ClaimTable(start.claim_table, start.vital_signs)
    loop = ControlLoop(
        config,
        start.owner,
        start.application_name,
        claim_table,
        commands,
        start.status_pipe,
        start.wake_pipe,
        start.figures,
        stack_file,
        on_connect=schedule_sync.repeat,
    )
    if stack_file is not None:
        stack_file.enable_dumps()
    loops.append(loop)
    # The modules that are imported now will stay. So the garbage collector need not look through them again and again.
    gc.collect()
    gc.freeze()
    os.write(start.status_pipe, STARTED)
    code = loop.run()
    schedule_sync.stop()
    return code


def _restore_python_path(before: str | None) -> None:
    """
    Set PYTHONPATH as it was *before* the supervisor started this process.

    It has added directories of its own interpreter, and tasks may start another one.
    """
    del os.environ["PYTHONPATH"]
    if before is not None:
        os.environ["PYTHONPATH"] = before


def _handle_signals(stop: Any) -> None:
    signal.signal(signal.SIGTERM, stop)
    # Ctrl-C sends SIGINT to the whole process group, and the supervisor decides what it means. This is a handler,
    # because the subprocesses of tasks would inherit SIG_IGN.
    signal.signal(signal.SIGINT, lambda signum, frame: None)
    os.register_at_fork(
        # A signal that arrives in a new process before it has its own handlers waits until then.
        before=partial(signal.pthread_sigmask, signal.SIG_BLOCK, STOP_SIGNALS),
        after_in_parent=partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, STOP_SIGNALS),
        after_in_child=_restore_signals,
    )


def _restore_signals() -> None:
    """Handle signals as usual in a process that a task has forked: multiprocessing ends those of a pool by SIGTERM."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def _set_up_django() -> None:
    import django

    if "DJANGO_CONFIGURATION" in os.environ and find_spec("configurations"):
        import_module("configurations.importer").install()  # django-configurations: settings are a class
    django.setup()


def _adapt_databases(config: WorkerConfig, owner: str) -> None:
    """
    Use the databases that the supervisor uses. A script that has called `runworker` may have changed the settings.

    Django's pools are left out. The worker itself keeps the sessions of tasks between jobs, and a pool with fewer
    connections than slots would let tasks wait for one another.

    Sessions without a name get one that tells whose tasks use them, *owner*, so that people find who waits for a lock.
    """
    from django.db import connections

    for alias, settings in connections.settings.items():
        name = config.database_names.get(alias)
        if name is not None and name != str(settings["NAME"]):  # the same name may be a Path, and stays one
            settings["NAME"] = name
        settings["OPTIONS"] = {option: value for option, value in settings["OPTIONS"].items() if option != "pool"}
        if connections[alias].vendor == "postgresql" and "PGAPPNAME" not in os.environ:
            settings["OPTIONS"].setdefault("application_name", f"{TASK_SESSION} {owner.rpartition(':')[2]}")
        if alias == config.database and may_reach_standby(connections[alias].get_connection_params()):
            settings["OPTIONS"]["target_session_attrs"] = "read-write"


def _run_exit_functions() -> None:
    """Call what is registered with atexit, for up to EXIT_SECONDS. It writes buffered log lines, and sends traces."""
    thread = threading.Thread(target=atexit._run_exitfuncs, name="pgqueue-exit", daemon=True)
    thread.start()
    thread.join(ATEXIT_SECONDS)
