"""
Real ``runworker`` process trees, each in its own process group so that a fault can signal the whole tree.

The fleet keeps its size by replacing workers that exit. An exit that no fault caused is recorded as a violation.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle
from pathlib import Path

from tests.support.workers.probes import free_port

GRACE_SECONDS = 4.0
FLAGS = ("--processes", "2", "--concurrency", "4", "--grace", str(GRACE_SECONDS), "--max-jobs", "500")
ROOT = Path(__file__).resolve().parent.parent.parent


class Worker:
    """One process tree. `is_expected_to_exit` is set once a fault has killed it or asked it to stop."""

    def __init__(self, number: int, directory: Path, flags: Sequence[str] = FLAGS) -> None:
        self.number = number
        self.is_expected_to_exit = False
        self.log_file = directory / f"worker-{number}.log"
        if "all" in flags:
            flags = (*flags, "--health-port", f"127.0.0.1:{free_port()}")
        with self.log_file.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "django", "runworker", *flags],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )

    def __str__(self) -> str:
        return f"worker {self.number}"

    @property
    def is_alive(self) -> bool:
        return self.process.poll() is None

    @property
    def is_ready(self) -> bool:
        return bool(self.children)

    @property
    def children(self) -> list[int]:
        """The process IDs of the live children that have logged that they are ready."""
        ready = {int(pid) for pid in re.findall(r"Child (\d+) is ready", self.log_file.read_text(errors="replace"))}
        return sorted(pid for pid in ready if self._owns(pid))

    def signal_supervisor(self, number: signal.Signals) -> None:
        """Signal only the supervisor."""
        self.process.send_signal(number)

    def signal_child(self, pid: int, number: signal.Signals) -> None:
        if self._owns(pid):
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def signal_all(self, number: signal.Signals) -> None:
        """Signal every remaining process in the tree."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, number)

    def end(self) -> None:
        self.signal_all(signal.SIGKILL)
        self.process.wait()

    def _owns(self, pid: int) -> bool:
        """Return whether *pid* belongs to this tree; process IDs can be reused."""
        try:
            return os.getpgid(pid) == self.process.pid
        except ProcessLookupError:
            return False


class Fleet:
    def __init__(self, size: int, directory: Path, *flags: Sequence[str]) -> None:
        """Successive workers use each of *flags* in turn. By default, they take turns at the ways to start children."""
        self._size = size
        self._flags = cycle(flags or [FLAGS, (*FLAGS, "--preload", "all"), (*FLAGS, "--preload")])
        self._directory = directory
        self._count = 0
        self.working: list[Worker] = []
        self._leaving: list[Worker] = []
        self.exited_unexpectedly: list[str] = []
        self.failed_to_stop: list[str] = []

    @property
    def all(self) -> list[Worker]:
        """All workers, including those that have exited or are stopping."""
        return [*self.working, *self._leaving]

    def replace_workers(self) -> list[str]:
        """Replace workers that have exited or are stopping. Return a message for each unexpected exit."""
        messages = []
        for worker in [worker for worker in self.working if worker.is_expected_to_exit or not worker.is_alive]:
            self.working.remove(worker)
            self._leaving.append(worker)
            if not worker.is_expected_to_exit:
                messages.append(f"{worker} exited unexpectedly with code {worker.process.returncode}")
                self.exited_unexpectedly.append(str(worker))
        while len(self.working) < self._size:
            self._count += 1
            self.working.append(Worker(self._count, self._directory, next(self._flags)))
        return messages

    def stop(self, timeout: float) -> None:
        """Send SIGTERM to all workers and wait for them to exit."""
        for worker in self.working:
            if not worker.is_alive and not worker.is_expected_to_exit:
                self.exited_unexpectedly.append(str(worker))
            worker.signal_supervisor(signal.SIGTERM)
        deadline = time.monotonic() + timeout
        for worker in self.all:
            try:
                worker.process.wait(max(deadline - time.monotonic(), 0.1))
            except subprocess.TimeoutExpired:
                self.failed_to_stop.append(str(worker))
        self._leaving += self.working
        self.working = []

    def end(self) -> None:
        """Kill all remaining processes."""
        for worker in self.all:
            worker.end()
