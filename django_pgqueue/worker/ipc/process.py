"""
A child as its supervisor sees it: a process, four pipes and the `ClaimTable`. What is said is in `messages`.

A child is a fresh interpreter, not a fork. So it inherits no sockets, and no locks of threads that it does not have.

An order is lost when the pipe to the child is full, because the child does not read. That claims are lost is said again
at the next renewal, and a child that cannot be told to stop gets a signal. When the supervisor dies the pipe ends, and
the child stops.
"""

import os
import secrets
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.core.outcomes import Claim
from django_pgqueue.worker.config import WorkerConfig, max_claims

from . import protocol
from .claim_table import ClaimState, ClaimTable, Vitals
from .protocol import (
    MAX_CLAIMS_PER_LINE,
    ClaimsLost,
    Command,
    RefreshPauses,
    Retire,
    SendTaskFinished,
    ShowStack,
    StartMessage,
    Stop,
    encode_command,
)
from .stack_file import DUMP_SIGNAL, StackFile
from .stats_pipe import StatsReader


class ChildStatus(NamedTuple):
    """What a child has said since it was asked last, of the messages STARTED, MORE_JOBS and RESTS."""

    has_started: bool = False
    has_more_jobs: bool = False
    is_idle: bool = False


class ChildProcess:
    """
    Starts a child of the worker *name*. It claims jobs under names that begin with *owner*, which begins with *name*.

    *voice* is a descriptor that becomes readable when the child has said something, or is dead. *retires* says that the
    child claims no more jobs and will end after its last one, *is_suspect* that a task was interrupted in it.
    """

    def __init__(self, config: WorkerConfig, name: str) -> None:
        token = secrets.token_hex(4)
        self.application_name = f"pgqueue child {os.getpid()} {token}"
        self.stop_requested = False
        self.is_retiring = False
        self.is_suspect = False
        self._lock = threading.Lock()  # the threads of upkeep and of the listener speak to it, too
        self._is_forgotten = False
        self._claim_table = ClaimTable.create(max_claims(config.concurrency))
        self.stack_file = StackFile.create()
        self.status_pipe, status_pipe = os.pipe()
        wake_pipe, self._wake_pipe = os.pipe()
        figures_from, figures_to = os.pipe()
        self._figures = StatsReader(figures_from)
        os.set_blocking(self.status_pipe, False)
        os.set_blocking(self._wake_pipe, False)
        os.set_blocking(figures_from, False)
        try:
            self._process = self._start(status_pipe, wake_pipe, figures_to)
        except OSError:
            os.close(self.status_pipe)
            os.close(self._wake_pipe)
            self._figures.close()
            self._claim_table.close()
            self.stack_file.close()
            raise
        finally:
            os.close(status_pipe)
            os.close(wake_pipe)
            os.close(figures_to)
        self.owner = f"{name}:{self._process.pid}:{token}"  # never the beginning of another: tokens are equally long
        beginning = StartMessage(
            config=config,
            owner=self.owner,
            application_name=self.application_name,
            claim_table=self._claim_table.descriptor,
            vital_signs=self._claim_table.vital_signs,
            stack_file=self.stack_file.descriptor,
            status_pipe=status_pipe,
            wake_pipe=wake_pipe,
            python_path=os.environ.get("PYTHONPATH"),
            figures=figures_to,
        )
        self._write(beginning.to_line())
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)

    def _start(self, *pipes: int) -> "subprocess.Popen[bytes]":
        paths = os.pathsep.join(str(Path(path).absolute()) for path in sys.path if path)
        return subprocess.Popen(
            [sys.executable, "-m", "django_pgqueue.worker.entry"],
            stdin=subprocess.PIPE,
            pass_fds=(self._claim_table.descriptor, self.stack_file.descriptor, *pipes),
            env={**os.environ, "PYTHONPATH": paths},
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def takes_jobs(self) -> bool:
        """Whether it may claim jobs."""
        return not (self.stop_requested or self.is_retiring)

    def read_status(self) -> ChildStatus:
        """Return what it has said since the last call."""
        with suppress(BlockingIOError):
            words = os.read(self.status_pipe, 4096)
            self.is_retiring = self.is_retiring or protocol.RETIRING in words
            self.is_suspect = self.is_suspect or protocol.SUSPECT in words
            return ChildStatus(protocol.STARTED in words, protocol.MORE_JOBS in words, protocol.IDLE in words)
        return ChildStatus()

    def read_stats(self) -> TaskCounters:
        """Return what it has counted and sent since the last call."""
        return self._figures.read()

    def exit_code(self) -> int | None:
        """Return its exit code, negative for a signal, or ``None`` while it lives."""
        return self._process.poll()

    def wait(self, seconds: float) -> int | None:
        """Wait up to *seconds* for its end. Return as `exit_code`."""
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(seconds)
        return None

    def kill(self) -> None:
        self._process.kill()

    def held(self) -> list[ClaimState]:
        """Return the claims that it holds now, or held when it died; none once it is forgotten."""
        with self._lock:
            return [] if self._is_forgotten else self._claim_table.read()

    def held_count(self) -> int:
        """Return how many claims it holds."""
        with self._lock:
            return 0 if self._is_forgotten else self._claim_table.count()

    def stop(self, grace: float) -> None:
        """Tell it to finish what runs, within *grace* seconds."""
        self.stop_requested = True
        if not self._order(Stop(grace)):
            self.terminate()  # the pipe is full; a signal waits until the process runs again

    def retire(self) -> None:
        """Tell it to claim no more jobs, and to end after its last one."""
        self.is_retiring = self._order(Retire())

    def refresh_pauses(self) -> bool:
        """Tell it that a queue was paused or resumed. Return whether the pipe had room for that."""
        return self._order(RefreshPauses())

    def send_task_finished(self, job_ids: list[int]) -> bool:
        """Tell it that these jobs are dead letters now. Return whether the pipe had room for that."""
        return self._order(SendTaskFinished(job_ids))

    def show_stack(self, job_id: int) -> None:
        """Tell it to write into its `stack_file` what the task of a job is doing."""
        self._order(ShowStack(job_id))

    def dump_stacks(self) -> None:
        """Have all its stacks written into its `stack_file`, also while C code holds the interpreter."""
        self._process.send_signal(DUMP_SIGNAL)

    def terminate(self) -> None:
        """Ask it to stop by a signal, which also reaches it while it does not read."""
        self._process.terminate()

    def wake(self) -> None:
        """Tell it that there are jobs."""
        self._ring(protocol.WAKE)

    def request_scan(self) -> None:
        """Tell it that there may be jobs."""
        self._ring(protocol.SCAN)

    def notify_lost(self, claims: list[Claim], *, by_cancellation: bool = False) -> None:
        """Tell it to end the tasks of *claims*, which it has lost."""
        for start in range(0, len(claims), MAX_CLAIMS_PER_LINE):
            self._order(ClaimsLost(claims[start : start + MAX_CLAIMS_PER_LINE], are_cancelled=by_cancellation))

    def is_stopped(self) -> bool:
        """Whether a signal or a debugger has stopped it. Only Linux can tell; elsewhere the answer is no."""
        try:
            # The state follows the program's name, which is in brackets and may contain anything.
            return Path(f"/proc/{self.pid}/stat").read_text(errors="replace").rpartition(") ")[2][:1] in ("T", "t")
        except OSError:
            return False

    def vitals(self) -> Vitals:
        """Return the moments that it has last written; all zero once it is forgotten."""
        with self._lock:
            return Vitals() if self._is_forgotten else self._claim_table.vitals()

    def set_vitals(self, **moments: float) -> None:
        """Let it know one of the moments that the supervisor writes: see `Vitals`."""
        with self._lock:
            if not self._is_forgotten:
                self._claim_table.set_vitals(**moments)

    def close(self) -> None:
        """After its death, close the pipes and the table."""
        assert self._process.stdin is not None
        with self._lock:
            self._is_forgotten = True
            with suppress(OSError):
                self._process.stdin.close()
            os.close(self.status_pipe)
            os.close(self._wake_pipe)
            self._figures.close()
            self._claim_table.close()
            self.stack_file.close()

    def _ring(self, word: bytes) -> None:
        with self._lock, suppress(BlockingIOError, BrokenPipeError):  # a full pipe wakes it, too
            if not self._is_forgotten:
                os.write(self._wake_pipe, word)

    def _order(self, order: Command) -> bool:
        """Return whether the child will read *order*, unless it dies before."""
        return self._write(encode_command(order))

    def _write(self, line: bytes) -> bool:
        """Write *line* to the child's standard input. Return whether the pipe had room for it."""
        assert self._process.stdin is not None
        with self._lock, suppress(BlockingIOError, BrokenPipeError):
            if not self._is_forgotten:
                os.write(self._process.stdin.fileno(), line)
                return True
        return False
