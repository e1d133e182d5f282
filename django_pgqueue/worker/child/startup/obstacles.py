"""
Find what makes it unsafe to fork this process: the threads and connections that the project has started.

Only the forking thread survives a fork, and every descriptor is shared. Each obstacle is described by a phrase for the
log, such as "a socket open".
"""

import asyncio
import gc
import os
import socket
import stat
import sys
import threading
from contextlib import suppress
from pathlib import Path

from django_pgqueue.core.system import RawSocket, duplicate_socket
from django_pgqueue.worker.system import unix

from .project import discard_connections

# The allocator of PyArrow and Polars works without its background threads.
HARMLESS_THREADS = {"jemalloc_bg_thd"}
PF_EXITING = 0x4  # in a thread's flags; a joined thread stays listed for a moment


def prepare_to_fork(stdin: int) -> list[str]:
    """Clean up after imports, and describe what still makes forking unsafe. A fork replaces the descriptor *stdin*."""
    discard_connections()
    for stream in (sys.stdout, sys.stderr):  # Flush them, or each child would repeat the buffered output.
        with suppress(AttributeError, OSError, ValueError):
            stream.flush()
    gc.collect()
    obstacles = [*_running_threads(), *_open_connections(stdin)]
    gc.freeze()  # A collection writes to every object that it examines, which would copy the shared pages.
    return obstacles


def possible_obstacles(stdin: int) -> list[str]:
    """Describe the current threads and connections as `prepare_to_fork` does, but without cleaning up first."""
    return [*_describe_threads([*_python_thread_names(), *_native_thread_names()]), *_open_connections(stdin)]


def reap(pid: int) -> None:
    """Wait until the forked process *pid* has exited."""
    with suppress(ChildProcessError):  # the project ignores SIGCHLD; the call still waits for the exit
        os.waitpid(pid, 0)


def _running_threads() -> list[str]:
    """Describe the threads that a child would lack."""
    names = _python_thread_names()
    if not names:
        # Some libraries, such as NumPy's OpenBLAS, stop their threads for a fork and restart them on demand.
        if (pid := unix.os.fork()) == 0:
            os._exit(0)
        reap(pid)
        names = _native_thread_names()
    return _describe_threads(names)


def _describe_threads(names: list[str]) -> list[str]:
    return [f"the thread {name!r} running" for name in sorted(set(names))]


def _python_thread_names() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread is not threading.main_thread()]


def _native_thread_names() -> list[str]:
    names = []
    for thread in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # it has just ended
            name, _, state = (thread / "stat").read_text(errors="replace").partition(" (")[2].rpartition(") ")
            is_exiting = int(state.split()[6]) & PF_EXITING
            if thread.name != str(os.getpid()) and name not in HARMLESS_THREADS and not is_exiting:
                names.append(name)
    return names


def _open_connections(stdin: int) -> list[str]:
    """Describe the sockets on which children would read each other's replies."""
    ours = {_socket_inode(descriptor) for descriptor in (stdin, 1, 2)}  # systemd's journal is a socket
    found = {}
    for descriptor in [int(path.name) for path in Path("/proc/self/fd").iterdir()]:
        if (inode := _socket_inode(descriptor)) is None or inode in ours:
            continue
        with duplicate_socket(descriptor) as each:
            if each.type != socket.SOCK_DGRAM:  # syslog and StatsD clients only send, in whole messages
                found[descriptor] = _describe(each)
    if found:
        found |= _sockets_of_event_loops()
    return sorted(set(found.values()))


def _socket_inode(descriptor: int) -> int | None:
    with suppress(OSError):
        status = os.fstat(descriptor)
        return status.st_ino if stat.S_ISSOCK(status.st_mode) else None
    return None


def _describe(connection: RawSocket) -> str:
    with suppress(OSError):
        if peer := connection.getpeername():
            return f"a connection to {peer!r} open"
    return "a socket open"


def _sockets_of_event_loops() -> dict[int, str]:
    """Describe, by descriptor, the sockets with which event loops wake themselves. This misses frozen objects."""
    # Not isinstance(), which would evaluate Django's lazy objects.
    loops = [each for each in gc.get_objects() if issubclass(type(each), asyncio.BaseEventLoop)]
    return {
        value.fileno(): _describe_loop(loop)
        for loop in loops
        for value in vars(loop).values()
        if isinstance(value, RawSocket)
    }


def _describe_loop(loop: asyncio.AbstractEventLoop) -> str:
    """Name a module that has *loop* in a global variable, as ``daphne.server`` does."""
    modules = [each["__name__"] for each in gc.get_referrers(loop) if type(each) is dict and "__spec__" in each]
    return f"an event loop of {min(modules)} open" if modules else "an event loop open"
