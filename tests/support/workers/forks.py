"""
Fork workers from a process that has already imported Django and the package, which is most of their startup time.

A worker's first child is forked too, unless FRESH_CHILDREN is set. Later children start as they do in production.
"""

import fcntl
import gc
import json
import os
import runpy
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from multiprocessing import set_forkserver_preload
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from subprocess import TimeoutExpired
from types import SimpleNamespace

# Modules that can be imported without settings, which differ between workers.
set_forkserver_preload(
    [
        "django.core.cache.backends.locmem",
        "django.core.management.commands.makemigrations",
        "django.core.management.commands.migrate",
        "django.db.backends.postgresql.base",
        "django.test.utils",
        "django.views.csrf",
        "django.views.debug",
        "django_pgqueue.management.commands.runworker",
        "django_pgqueue.worker.child.main",
        "django_pgqueue.worker.supervisor.supervisor",
        "environ",
        __name__,
    ]
)


class ForkedProcess(ForkServerProcess):
    """
    Runs ``python -m`` *module* *arguments* in a new session, writing to the file *output*.

    It is forked from the preloaded server, and has the parts of the `subprocess.Popen` interface that tests use.
    """

    def __init__(self, module: str, arguments: Sequence[str], environment: Mapping[str, str], output: Path) -> None:
        super().__init__(daemon=True)
        self._module = module
        self._arguments = arguments
        self._environment = dict(environment)
        self._output = output
        output.touch()
        self.start()

    def run(self) -> None:
        gc.freeze()  # a collection would copy all the shared memory
        os.setsid()
        with self._output.open("w") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        os.environ.clear()
        os.environ.update(self._environment)
        if "FRESH_CHILDREN" not in os.environ and "--preload" not in self._arguments:
            _fork_first_child()
        sys.argv[1:] = self._arguments
        sys.orig_argv[1:] = ["-m", self._module, *self._arguments]
        runpy.run_module(self._module, run_name="__main__", alter_sys=True)

    def poll(self) -> int | None:
        return self.exitcode

    def wait(self, timeout: float | None = None) -> int:
        self.join(timeout)
        if self.exitcode is None:
            raise TimeoutExpired(self._module, timeout or 0.0)
        return self.exitcode


def _fork_first_child() -> None:
    """Fork before any threads or settings exist, and use that process when the supervisor starts its first child."""
    from django_pgqueue.worker import system

    ours, theirs = socket.socketpair()
    if (pid := os.fork()) == 0:
        ours.close()
        _become_child(theirs)
    theirs.close()

    class Adopted(subprocess.Popen):
        def __init__(self, command, *, stdin, pass_fds, env):
            system.subprocess = subprocess
            super().__init__(command)
            reader, writer = os.pipe()
            self.stdin = os.fdopen(writer, "wb")
            with ours:
                socket.send_fds(ours, [b"!"], [reader, *pass_fds])
                ours.sendall(json.dumps([command[-1], [0, *pass_fds], env]).encode())
            os.close(reader)

        def _execute_child(self, *arguments):
            self.pid, self._child_created = pid, True

    system.subprocess = SimpleNamespace(**{**vars(subprocess), "Popen": Adopted})


def _become_child(channel: socket.socket) -> None:
    """Receive a module, descriptors and an environment, and continue as a new interpreter would with them."""
    with channel, channel.makefile() as rest:
        is_wanted, descriptors, _, _ = socket.recv_fds(channel, 1, 16)
        if not is_wanted:
            os._exit(0)
        module, numbers, environment = json.load(rest)
    sys.stdin.close()  # multiprocessing reopened it under a descriptor number that is needed below
    sys.stdin = os.fdopen(0, closefd=False)
    aside = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, 200) for descriptor in descriptors]
    os.closerange(3, 200)
    for descriptor, number in zip(aside, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.update(environment)
    del sys.argv[1:]
    runpy.run_module(module, run_name="__main__", alter_sys=True)
