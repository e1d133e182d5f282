"""Run a worker as a subprocess of a management command."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from django.conf import settings

STOP_SECONDS = 35  # Longer than the grace period of a worker.


@contextmanager
def running_worker(*flags: str, log: Path | None = None, **environment: str) -> Iterator[subprocess.Popen[bytes]]:
    """
    Run ``manage.py runworker`` with *flags* until the block exits. The process's ``returncode`` is set afterward.

    Output goes to *log*, or is inherited from this process. *environment* adds environment variables.
    """
    command = [sys.executable, str(settings.BASE_DIR / "manage.py"), "runworker", *flags]
    output = log.open("wb") if log else None
    # In a new session the worker doesn't receive Ctrl-C, so it gets exactly one stop signal, from this process.
    worker = subprocess.Popen(
        command,
        env=os.environ | environment,
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.STDOUT if output else None,
        start_new_session=True,
    )
    if output:
        output.close()
    try:
        yield worker
    finally:
        _stop(worker)


def interrupt_on_termination() -> None:
    """Make SIGTERM and SIGHUP raise ``KeyboardInterrupt``, like Ctrl-C, so that cleanup code runs."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if sys.platform != "win32":
        signal.signal(signal.SIGHUP, signal.default_int_handler)


def _stop(worker: subprocess.Popen[bytes]) -> None:
    worker.terminate()
    try:
        worker.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        worker.kill()
        worker.wait()
