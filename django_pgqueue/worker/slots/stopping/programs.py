"""
End the programs of an interrupted attempt, with their descendants. This reads ``/proc``, so it works only on Linux.

A program belongs to an attempt if it was started during the attempt, and either the attempt is waiting for it or
nothing else refers to its ``Popen``. That excludes a browser or a process pool that jobs share, even if this attempt
started it. Programs stay in the worker's process group, so that Ctrl-C and signals to the group reach them.

They are looked up just before the exception is sent, so one that starts within those milliseconds can be missed.
"""

import gc
import logging
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Collection, Iterator
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

logger = logging.getLogger("django_pgqueue")

TERMINATE_SECONDS = 1.0  # Between SIGTERM and SIGKILL. At shutdown, an interrupted attempt has two seconds.

_PROC = Path("/proc")
_TICK = 1 / os.sysconf("SC_CLK_TCK")
_WAITING_METHODS = ("Popen.wait", "Popen.communicate", "BaseProcess.join")


class _Process(NamedTuple):
    """Process ids are reused, so the start time, in ticks since boot, is part of the identity."""

    pid: int
    started: int


class Programs:
    """The programs to end for an attempt that began at the monotonic time *since*. True while any is running."""

    def __init__(self, since: float) -> None:
        self._since = since
        self._lock = threading.Lock()
        self._kill_at: dict[_Process, float] = {}  # Infinite until it has been sent SIGTERM.
        self._noted: dict[_Process, set[_Process]] = {}  # Each with its descendants.

    def __bool__(self) -> bool:
        return bool(self._kill_at)

    def note_started_by(self, thread: threading.Thread) -> None:
        """Remember the programs that *thread* has started and that are still referred to, for `add_abandoned`."""
        if pids := {*map(int, _read(f"self/task/{thread.native_id}/children").split())} - _unreferenced():
            parents = self._recent_processes()
            self._noted = self._noted | {each: _tree([each], parents) for each in parents if each.pid in pids}

    def add_awaited_by(self, thread: threading.Thread, *, only_noted: bool = False) -> bool:
        """Add the programs whose exit or output *thread* is waiting for. Return whether there are any."""
        if not (awaited := set(_awaited_by(thread)) - _streams("self")):
            return False
        parents = self._recent_processes()
        # A program that has exited may have left its pipe to a process that is no longer its descendant.
        found = [each for each in parents if each.pid in awaited or _streams(each.pid) & awaited]
        found = [each for each in found if each in self._noted or not only_noted]
        self._add(_tree(found, parents))
        return bool(found)

    def add_abandoned(self) -> None:
        """After the task has ended, add the noted programs that only it referred to, and the orphans of the others."""
        if self._noted.keys() - self._kill_at.keys():
            gc.collect()
        for process, tree in self._noted.items():
            if process.pid in _unreferenced() or process not in self._recent_processes():
                self._add(tree)

    def add_noted(self) -> None:
        """Add all noted programs. Call this only when no job can be sharing one."""
        self._add(set().union(*self._noted.values()))

    def end(self, *, at_once: bool = False) -> None:
        """Send the signals that are due, and forget the programs that have exited."""
        with self._lock:
            if not self._kill_at:
                return
            now = time.monotonic()
            running = _tree(self._kill_at, self._recent_processes())
            self._kill_at = {each: self._kill_at.get(each, inf) for each in sorted(running)}
            for process, kill_at in self._kill_at.items():
                with suppress(OSError):  # It has just exited, or belongs to another user.
                    if at_once or kill_at <= now:
                        os.kill(process.pid, signal.SIGKILL)
                    elif kill_at == inf:
                        self._kill_at[process] = now + TERMINATE_SECONDS
                        os.kill(process.pid, signal.SIGTERM)
                        logger.info("Terminating process %s, which an interrupted task started.", process.pid)

    def _add(self, processes: Collection[_Process]) -> None:
        with self._lock:
            self._kill_at = dict.fromkeys(processes, inf) | self._kill_at

    def _recent_processes(self) -> dict[_Process, int]:
        """Return the running processes that were started during the attempt, each with its parent's id."""
        if sys.platform != "linux":
            return {}
        since = time.clock_gettime(time.CLOCK_BOOTTIME) - (time.monotonic() - self._since) - _TICK
        parents = {}
        for directory in _PROC.glob("[0-9]*"):
            # The program's name is in parentheses, and may contain any character.
            fields = _read(f"{directory.name}/stat").rpartition(") ")[2].split()
            if fields and fields[0] != "Z" and int(fields[19]) * _TICK >= since:
                parents[_Process(int(directory.name), int(fields[19]))] = int(fields[1])
        return parents


def _awaited_by(thread: threading.Thread) -> Iterator[int | str]:
    """Yield the ids of the processes, and the names of the pipes, for which *thread* is waiting."""
    top = sys._current_frames().get(thread.ident or 0)
    for frame, _line in traceback.walk_stack(top) if top else ():
        if frame.f_code.co_qualname in _WAITING_METHODS and (process := frame.f_locals.get("self")) is not None:
            yield process.pid
            for name in ("stdout", "stderr"):
                with suppress(AttributeError, ValueError):  # There is no pipe, or it is closed.
                    yield from _pipes("self", [getattr(process, name).fileno()])
    # os.system() and reading a pipe have no Python frame. The first argument of the system call says what they await.
    directory = f"self/task/{thread.native_id}"
    call, function = _read(f"{directory}/syscall"), _read(f"{directory}/wchan")
    if len(words := call.split()) > 3 and call == _read(f"{directory}/syscall"):
        if function == "do_wait":
            yield int(words[1], 16)
        elif "pipe_" in function:
            yield from _pipes("self", [int(words[1], 16)])


def _streams(pid: int | str) -> set[str]:
    return set(_pipes(pid, range(3)))


def _pipes(pid: int | str, descriptors: Collection[int]) -> Iterator[str]:
    for descriptor in descriptors:
        with suppress(OSError):
            if (name := (_PROC / f"{pid}/fd/{descriptor}").readlink().name).startswith("pipe:"):
                yield name


def _tree(roots: Collection[_Process], parents: dict[_Process, int]) -> set[_Process]:
    """Return those of *roots* that are running, with their descendants."""
    tree: set[_Process] = set()
    generation = parents.keys() & roots
    while generation:
        tree |= generation
        pids = {each.pid for each in generation}
        generation = {each for each, parent in parents.items() if parent in pids} - tree
    return tree


def _unreferenced() -> set[int]:
    """Return the ids of the programs whose ``Popen`` was deleted while they ran."""
    return {each.pid for each in list(getattr(subprocess, "_active", ()))}


def _read(path: str) -> str:
    try:
        return (_PROC / path).read_text(errors="replace")
    except OSError:
        return ""
