"""
End the programs of an interrupted attempt, with their descendants. This reads ``/proc``, so it works only on Linux.

A program belongs to an attempt if it was started during the attempt, and either the attempt is waiting for it or
nothing else refers to its ``Popen``. That usually excludes a browser or a process pool that jobs share, but not always,
so the child is replaced afterward. Programs stay in the worker's process group, so that Ctrl-C reaches them.

They are looked up just before the exception is sent, so one that starts within those milliseconds can be missed.
"""

import gc
import logging
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from django_pgqueue.worker import system
from django_pgqueue.worker.slots.frames import frames_of
from django_pgqueue.worker.system import unix

logger = logging.getLogger("django_pgqueue")

TERMINATE_SECONDS = 1.0  # Between SIGTERM and SIGKILL. At shutdown, an interrupted attempt has two seconds.
PIPE_BYTES = 1_048_576  # By default, the largest pipe that Linux allows.
SCAN_SECONDS = 0.5  # For this long, all attempts share one scan of the machine's processes.

_PROC = Path("/proc")
_WAITING_METHODS = ("Popen.wait", "Popen.communicate", "BaseProcess.join")
_STATE_FIELD, _STARTED_FIELD = 0, 19  # In /proc/…/stat, after the program's name.


class Process(NamedTuple):
    """Process ids are reused, so the start time, in ticks since boot, is part of the identity."""

    pid: int
    started: int

    @property
    def is_running(self) -> bool:
        return self in _running([self.pid])

    @property
    def is_detached(self) -> bool:
        """Whether it has left the worker's session, like a shared server. ``timeout`` only starts a process group."""
        with suppress(OSError):  # It has just exited.
            return unix.os.getsid(self.pid) != unix.os.getsid(0)
        return False


class Programs:
    """The programs of an attempt that began at the monotonic time *since*. *on_end* is called before any is ended."""

    def __init__(self, since: float, on_end: Callable[[], None]) -> None:
        self._since = since
        self._on_end = on_end
        self._lock = threading.Lock()
        self._kill_at: dict[Process, float] = {}  # Infinite until it has been sent SIGTERM.
        # The programs that `note_started_by` found, and their descendants.
        self._noted: dict[Process, set[Process]] = {}
        self._inputs = ExitStack()  # The pipes that `_terminate` keeps open.
        self._close_inputs_at = inf

    # ---- finding them

    def note_started_by(self, thread: threading.Thread) -> None:
        """Remember the programs that *thread* has started and that are still referred to, for `add_abandoned`."""
        started = self._recent(_running(_children_of(thread) - _unreferenced()))
        self._noted = self._noted | {each: _with_descendants([each]) for each in started}

    def awaited_by(self, thread: threading.Thread, *, only_noted: bool = False) -> set[Process]:
        """Return the programs whose exit or output *thread* is waiting for, with their descendants."""
        if only_noted and not self._noted:
            return set()
        wait = _wait_of(thread)
        found = self._recent(_running(wait.pids))
        if wait.pipes:
            started = self._recent(_running(_children_of(thread))) | self._noted.keys()
            found |= {each for each in started if _streams(each.pid) & wait.pipes}
            # A program that has exited may have left its pipe to a process that is no longer our descendant.
            found |= {each for each in self._recent(_scan.processes()) if _scan.streams(each) & wait.pipes}
        return _with_descendants(found & self._noted.keys() if only_noted else found)

    def remaining(self, threads: Iterable[threading.Thread]) -> set[Process]:
        """Return all known programs that are still running, and those of *threads*."""
        found = set(self._kill_at)
        for thread in threads:
            self.note_started_by(thread)  # It may wait for them in ``select()`` or in an event loop.
            found |= self.awaited_by(thread)
        return _with_descendants(found.union(*self._noted.values()))

    def spared(self) -> set[Process]:
        """Return the known programs that are still running, except the servers that the task itself has detached."""
        servers = [each for root, tree in self._noted.items() if root.is_detached for each in tree]
        return self.remaining([]) - _with_descendants(servers)

    def _recent(self, processes: Iterable[Process]) -> set[Process]:
        """Return those of *processes* that were started during the attempt."""
        since = system.ticks_since_boot(time.monotonic() - self._since) - 1  # Start times are rounded down.
        return {each for each in processes if each.started >= since}

    # ---- ending them

    @property
    def are_running(self) -> bool:
        """Whether any program that was added has yet to exit."""
        return bool(self._kill_at)

    def add(self, processes: Collection[Process]) -> None:
        """Have `send_signals` end *processes*."""
        self._on_end()
        with self._lock:
            self._kill_at = dict.fromkeys(processes, inf) | self._kill_at

    def add_abandoned(self) -> None:
        """After the task has ended, add the noted programs that only it referred to, and what exited ones have left."""
        if any(each.is_running for each in self._noted.keys() - self._kill_at.keys()):
            gc.collect()  # A reference cycle may be keeping a ``Popen``.
        for process, tree in self._noted.items():
            if process.pid in _unreferenced() or not process.is_running:
                self.add(tree)

    def send_signals(self) -> None:
        """Send the signals that are due, and forget the programs that have exited."""
        with self._lock:
            now = time.monotonic()
            # Parents first, so that a shell doesn't continue with its next command.
            running = sorted(_with_descendants(self._kill_at), key=lambda each: (each.started, each.pid))
            # What a program starts after its SIGTERM may be its cleanup, so that gets only the SIGKILL.
            latest = max(self._kill_at.values(), default=inf)
            self._kill_at = {each: self._kill_at.get(each, latest) for each in running}
            for process, kill_at in self._kill_at.items():
                with suppress(OSError):  # It has just exited, or belongs to another user.
                    if kill_at <= now:
                        os.kill(process.pid, system.KILL_SIGNAL)
                    elif kill_at == inf:
                        self._kill_at[process] = now + TERMINATE_SECONDS
                        self._terminate(process)
            if now > self._close_inputs_at:
                self._inputs.close()

    def _terminate(self, process: Process) -> None:
        """
        Send SIGTERM, but let writes to the program's standard input succeed for a moment longer.

        Leaving ``with Popen()`` flushes that pipe, and a ``BrokenPipeError`` there would replace the interruption.
        """
        reader = None
        if any(_pipes(process.pid, [0])):
            with suppress(OSError):
                reader = os.open(_PROC / f"{process.pid}/fd/0", os.O_RDONLY | unix.os.O_NONBLOCK)
                self._inputs.callback(os.close, reader)
                self._close_inputs_at = time.monotonic() + TERMINATE_SECONDS
        os.kill(process.pid, signal.SIGTERM)
        logger.info("Terminating process %s, which an interrupted task started.", process.pid)
        if reader is not None:
            system.resize_pipe(reader, PIPE_BYTES)  # Nothing reads, so the buffered data must fit.

    def close(self) -> None:
        """Call this when the attempt ends."""
        with self._lock:
            self._inputs.close()


def ending_with_child(spared: Iterable[Process]) -> set[Process]:
    """Return the *spared* programs that are still running, and all that they have started, even if it is detached."""
    # A resource tracker exits by itself, after it has deleted the pool's semaphores and shared memory.
    return {each for each in _with_descendants(spared) if "resource_tracker" not in _read(f"{each.pid}/cmdline")}


def reads_from(thread: threading.Thread, processes: Iterable[Process]) -> bool:
    """Return whether *thread* is waiting for a pipe of one of *processes*."""
    pipes = _wait_of(thread).pipes
    return bool(pipes) and any(_streams(each.pid) & pipes for each in processes)


class _Scan:
    """All processes of the machine. There may be thousands, and one thread interrupts all tasks."""

    def __init__(self) -> None:
        self._expires_at = -inf
        self._processes: set[Process] = set()
        self._streams: dict[Process, set[str]] = {}

    def processes(self) -> set[Process]:
        if time.monotonic() > self._expires_at:
            self._processes = _running(int(each.name) for each in _PROC.glob("[0-9]*"))
            self._streams = {}
            self._expires_at = time.monotonic() + SCAN_SECONDS
        return self._processes

    def streams(self, process: Process) -> set[str]:
        streams = self._streams.get(process)
        if streams is None:
            streams = self._streams[process] = _streams(process.pid)
        return streams


_scan = _Scan()


class _Wait(NamedTuple):
    """The ids of the processes, and the names of the pipes, for which a thread is waiting."""

    pids: set[int]
    pipes: set[str]


def _wait_of(thread: threading.Thread) -> _Wait:
    pids, descriptors = set(), set()
    for frame in frames_of(thread):
        process = frame.f_locals.get("self") if frame.f_code.co_qualname in _WAITING_METHODS else None
        if process is not None:
            pids.add(process.pid)
            for name in ("stdout", "stderr"):
                with suppress(AttributeError, ValueError):  # There is no pipe, or it is closed.
                    descriptors.add(getattr(process, name).fileno())
    # os.system() and reading a pipe have no Python frame. The first argument of the system call says what they await.
    directory = f"self/task/{thread.native_id}"
    call, function = _read(f"{directory}/syscall"), _read(f"{directory}/wchan")
    words = call.split()
    if (function == "do_wait" or "pipe_" in function) and len(words) > 3 and call == _read(f"{directory}/syscall"):
        argument = int(words[1], 16)
        if function == "do_wait":
            pids.add(argument)
        else:
            descriptors.add(argument)
    pipes = set(_pipes("self", descriptors))
    return _Wait(pids, pipes - _streams("self") if pipes else pipes)  # Every program inherits the worker's streams.


def _running(pids: Iterable[int]) -> set[Process]:
    processes = set()
    for pid in pids:
        # The program's name is in parentheses, and may contain any character.
        fields = _read(f"{pid}/stat").rpartition(") ")[2].split()
        if fields and fields[_STATE_FIELD] != "Z":
            processes.add(Process(pid, int(fields[_STARTED_FIELD])))
    return processes


def _with_descendants(roots: Iterable[Process]) -> set[Process]:
    """Return those of *roots* that are running, with their descendants."""
    tree: set[Process] = set()
    generation = {each for each in roots if each.is_running}
    while generation:
        tree |= generation
        children: set[int] = set()
        for process in generation:
            with suppress(OSError):  # It has just exited.
                for thread in (_PROC / f"{process.pid}/task").iterdir():
                    children.update(map(int, _read(thread / "children").split()))
        generation = _running(children - {each.pid for each in tree})
    return tree


def _children_of(thread: threading.Thread) -> set[int]:
    return set(map(int, _read(f"self/task/{thread.native_id}/children").split()))


def _streams(pid: int | str) -> set[str]:
    """Return the pipes among the standard input, output and error of a process."""
    return set(_pipes(pid, range(3)))


def _pipes(pid: int | str, descriptors: Collection[int]) -> Iterator[str]:
    for descriptor in descriptors:
        with suppress(OSError):
            name = (_PROC / f"{pid}/fd/{descriptor}").readlink().name
            if name.startswith("pipe:"):
                yield name


def _unreferenced() -> set[int]:
    """Return the ids of the programs whose ``Popen`` was deleted while they ran."""
    return {each.pid for each in list(getattr(subprocess, "_active", None) or ())}


def _read(path: str | Path) -> str:
    try:
        return (_PROC / path).read_text(errors="replace")
    except OSError:
        return ""
