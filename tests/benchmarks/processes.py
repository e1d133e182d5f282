"""Start and stop worker processes, and read their resource usage from /proc."""

import json
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.workers.process_groups import signal_group

from .environments import ROOT

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
STOP_TIMEOUT_SECONDS = 10.0


class Workers:
    """Running *commands*, each in its own process group, with their output in *log*."""

    def __init__(self, commands: Sequence[Sequence[str]], environment: dict[str, str], log: Path, cwd: Path) -> None:
        self.log_file = log
        with log.open("w") as output:
            self.processes = [
                subprocess.Popen(
                    command,
                    cwd=cwd,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
                for command in commands
            ]

    @property
    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    @property
    def any_exited(self) -> bool:
        """Whether any process has exited, which is always unexpected."""
        return any(process.poll() is not None for process in self.processes)

    @property
    def roots(self) -> list[int]:
        return [process.pid for process in self.processes]

    @property
    def descendants(self) -> list[int]:
        """The descendants of the started processes."""
        return [pid for root in self.roots for pid in tree(root) if pid != root]

    @property
    def pids(self) -> list[int]:
        return [*self.roots, *self.descendants]

    def stop(self) -> None:
        """Send SIGTERM and wait, then kill any remaining processes."""
        for process in self.processes:
            with suppress(ProcessLookupError):
                process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
        for process in self.processes:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(deadline - time.monotonic(), 0.1))
            signal_group(process.pid, signal.SIGKILL)
            process.wait()


@contextmanager
def running(
    commands: Sequence[Sequence[str]], environment: dict[str, str], log: Path, cwd: Path = ROOT
) -> Iterator[Workers]:
    workers = Workers(commands, environment, log, cwd)
    try:
        yield workers
    finally:
        workers.stop()


class Driver:
    """A running driver *command*."""

    def __init__(self, command: Sequence[str], environment: dict[str, str]) -> None:
        self._command = command
        self._process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def result(self) -> Any:
        """Wait for the driver to exit and return the JSON on its last line of output."""
        output, _ = self._process.communicate()
        if self._process.returncode:
            raise RuntimeError(f"{' '.join(self._command)} failed:\n{output[-4000:]}")
        return json.loads(output.splitlines()[-1])

    def end(self) -> None:
        if self._process.poll() is None:
            self._process.kill()
            self._process.communicate()


def tree(pid: int) -> list[int]:
    """Return *pid* and all its descendants."""
    found = [pid]
    with suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in (task / "children").read_text().split():
                found += tree(int(child))
    return found


def cpu_seconds(pids: Sequence[int]) -> float:
    """Return the CPU time used by *pids* and their exited children."""
    total = 0
    for pid in pids:
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            total += sum(map(int, fields[11:15]))
    return total / TICKS_PER_SECOND


def thread_count(pid: int) -> int:
    """Return how many threads a process has, or 0 if it has exited."""
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[17])
    return 0


@contextmanager
def throttled(find_pids: Callable[[], Sequence[int]], share: float) -> Iterator[None]:
    """Let the processes run for only *share* of every tenth of a second, much as a container's CPU quota does."""
    has_ended = threading.Event()

    def send(number: int, pids: Sequence[int]) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def throttle() -> None:
        pids = find_pids()
        while share < 1 and not has_ended.wait(0.1 * share):
            continue_at = time.monotonic() + 0.1 * (1 - share)
            send(signal.SIGSTOP, pids)
            pids = find_pids()
            time.sleep(max(continue_at - time.monotonic(), 0))
            send(signal.SIGCONT, pids)

    (thread := threading.Thread(target=throttle)).start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def pss_mb(pid: int) -> float:
    """Return a process's proportional set size in MB, or 0 if it has exited."""
    with suppress(FileNotFoundError, ProcessLookupError):
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024
    return 0.0
