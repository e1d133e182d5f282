"""
Kill the programs that a dead child has left, which would otherwise run beside the next attempts of its jobs.

The child marks itself with a value of RLIMIT_LOCKS. Linux has ignored that limit since 2.4.25, but every descendant
inherits it, and ``/proc`` shows it. On other systems, nothing is found. The usual ways don't find the right processes:

- An environment variable misses forks, and programs that are started with ``env=``.
- A process group would hide the child from Ctrl-C and ``killasgroup``, and ``timeout`` leaves it.
- As a subreaper, the supervisor would also adopt the background programs of live children, and couldn't tell them
  apart. If each child were one too, it would have to reap orphans without taking an exit status from its tasks.
"""

import os
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from . import system
from .system import unix


def mark(child: str) -> None:
    """Let `kill` find what this process starts. *child* is its unique name."""
    with suppress(OSError, ValueError):  # An administrator has lowered the hard limit.
        system.set_file_lock_limit(_limit_of(child))


def kill(child: str) -> int:
    """Kill the descendants of the dead *child*, except for servers with their own session. Return their number."""
    seen: set[int] = set()
    count = 0
    while found := set(_find(_limit_of(child))) - seen:  # They may have forked in the meantime.
        seen |= found
        for pid in sorted(found):  # Usually parents first, so that a shell doesn't continue with its next command.
            with suppress(OSError):  # It has just exited, or belongs to another user.
                os.kill(pid, system.KILL_SIGNAL)
                count += 1
    return count


def _limit_of(child: str) -> int:
    """Return a number that is too large to restrict a program, and fits into 32 bits."""
    return 2**30 + zlib.crc32(child.encode()) % 2**30


def _find(limit: int) -> Iterator[int]:
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # It has just exited.
            if unix.os.getsid(int(path.name)) == unix.os.getsid(0) and _is_left_over(path, limit):
                yield int(path.name)


def _is_left_over(process: Path, limit: int) -> bool:
    if not re.search(rf"(?m)^Max file locks +{limit} ", (process / "limits").read_text()):
        return False
    has_exited = (process / "stat").read_bytes().rpartition(b") ")[2].startswith(b"Z")
    # A resource tracker exits by itself, after it has deleted the pool's semaphores and shared memory.
    return not has_exited and b"resource_tracker" not in (process / "cmdline").read_bytes()
