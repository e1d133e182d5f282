"""
Create the operating system's process for a child. `process` provides its pipes and talks to it.

A child is a fresh interpreter rather than a fork of the supervisor, so it inherits no sockets and no locks held by
other threads. With ``--preload``, `fork_server` replaces this launcher.
"""

import os
import subprocess
import sys
from pathlib import Path
from typing import IO, Protocol


class Process(Protocol):
    """The parts of ``subprocess.Popen`` that the supervisor uses."""

    pid: int
    stdin: IO[bytes] | None

    def poll(self) -> int | None: ...

    def wait(self, timeout: float) -> int: ...

    def send_signal(self, number: int, /) -> None: ...


class Launcher:
    """Starts each child as a fresh interpreter. Used on the supervisor's main thread."""

    @property
    def adopts_orphans(self) -> bool:
        """Whether the supervisor becomes the parent of descendants whose own parent exits."""
        return os.getpid() == 1

    def prepare(self) -> bool:
        """Get ready for `start` without blocking. Return whether it may be called now."""
        return True

    def start(self, descriptors: list[int]) -> tuple[Process, list[int]]:
        """Return a new child, with a pipe as its standard input, and its numbers for *descriptors*."""
        return run_entry(stdin=subprocess.PIPE, descriptors=descriptors), descriptors

    def poll(self) -> list[int]:
        """Check on the launcher's own processes, and return the ids of those that it has yet to reap."""
        return []

    def close(self) -> None:
        """End the launcher's own processes. No child may be started afterward."""


def run_entry(*arguments: str, stdin: int, descriptors: list[int]) -> "subprocess.Popen[bytes]":
    """Run `worker.entry` in a new interpreter that finds the same modules as this one."""
    paths = os.pathsep.join(str(Path(path).absolute()) for path in sys.path if path)
    return subprocess.Popen(
        [sys.executable, "-m", "django_pgqueue.worker.entry", *arguments],
        stdin=stdin,
        pass_fds=descriptors,
        env={**os.environ, "PYTHONPATH": paths},
    )
