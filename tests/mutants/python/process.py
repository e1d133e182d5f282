"""A process that collects tests once, and whose forks run any of them with any mutant."""

import inspect
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple, NoReturn

import pytest
from _pytest.runner import runtestprotocol
from _pytest.warnings import catch_warnings_for_item

from .. import databases

RECORD = "record"  # in place of a mutant's id
PATIENCE_SECONDS = 8  # replaces the tests' own patience, because many mutants make them wait in vain
HUNG_SECONDS = 30
# Generated tests catch a mutant only by chance, and the others take minutes or need more software.
MARKERS = (
    "not (hypothesis or slow or pgbouncer or pgpool or postfix or prometheus or rabbitmq or network or browser"
    " or package or history or typing)"
)
OPTIONS = ["-qq", "--tb=line", "--assert=plain", "-m", MARKERS]
OPTIONS += ["--ignore", "tests/meta", "--ignore", "tests/manual"]  # many of them would examine the rewritten source


class Collected(NamedTuple):
    code: str
    is_system: bool


class Result(NamedTuple):
    has_passed: bool
    seconds: float = 0.0
    reached: str = ""  # the ids of mutants, separated by white space
    error: str = "The process has hung or ended."


class PytestProcess:
    """Imports the package with the mutant *mutant_id*. *tests* is empty if that or collecting *paths* has failed."""

    def __init__(self, paths: Iterable[str], mutant_id: str, *, migrates: bool = False) -> None:
        self._pipe, other_end = multiprocessing.Pipe()
        self._fork_pid: int | None = None

        def serve() -> None:
            self._pipe.close()
            _Plugin(other_end, migrates).main(paths, mutant_id)

        self._process = multiprocessing.get_context("fork").Process(target=serve)
        self._process.start()
        other_end.close()
        try:
            self.tests, self.reached_on_import = self._pipe.recv()
        except EOFError:
            self.tests, self.reached_on_import = {}, ""
        except KeyboardInterrupt:
            self.close()  # or the interpreter would wait for it forever
            raise

    def run(self, test: str, mutant_id: str = "", timeout: float = HUNG_SECONDS) -> Result:
        if not self.tests:
            return Result(has_passed=False)
        if self._fork_pid is None:
            self._pipe.send("fork")
            self._fork_pid = self._pipe.recv()
        self._pipe.send((test, mutant_id))
        if not self._pipe.poll(timeout):
            self.reset()
        elif result := self._pipe.recv():
            return result
        self._fork_pid = None
        return Result(has_passed=False)

    def reset(self) -> None:
        """Give the next test a new fork and a restored database."""
        if self._fork_pid is not None:
            with suppress(ProcessLookupError, EOFError):
                os.kill(self._fork_pid, signal.SIGINT)  # lets the fixtures stop their workers
                while self._pipe.poll(PATIENCE_SECONDS):
                    if self._pipe.recv() is None:
                        break
                else:
                    os.kill(self._fork_pid, signal.SIGKILL)
                    self._pipe.recv()
            self._fork_pid = None

    def close(self) -> None:
        self.reset()
        self._pipe.close()
        self._process.kill()
        self._process.join()


class _Plugin(databases.KeepDatabases):
    """Sends the collected tests. Then, for each fork: its process id, its results, and ``None`` when it has ended."""

    def __init__(self, pipe: Connection, migrates: bool) -> None:
        self._pipe = pipe
        self._migrates = migrates
        self._reached_file = Path("reached.txt").absolute()

    def main(self, paths: Iterable[str], mutant_id: str) -> None:
        os.setpgid(0, 0)  # Ctrl-C is for the runner
        with Path("pytest.log").open("w") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        self._reached_file.write_text("")
        os.environ.update(MUTANT=mutant_id, MUTANTS_REACHED=str(self._reached_file))
        pytest.main([*OPTIONS, *paths], plugins=[self])

    def pytest_collection(self) -> None:
        from tests.support import helpers

        helpers.PATIENCE_SECONDS = PATIENCE_SECONDS
        self._switch = sys.modules["django_pgqueue._switch"]

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        from pytest_django.plugin import blocking_manager_key  # pytest must be the first to import it

        if session.testsfailed:
            return True
        unblock = session.config.stash[blocking_manager_key].unblock
        items = {item.nodeid: item for item in session.items}
        self._pipe.send(({test: self._describe(item) for test, item in items.items()}, self._take_reached()))
        with unblock():
            databases.create() if self._migrates else databases.reuse()
        while self._pipe.recv():
            with unblock():
                databases.restore()
            if (pid := os.fork()) == 0:
                self._serve(session, items)
            os.waitpid(pid, 0)
            self._pipe.send(None)
        return True

    def _describe(self, item: pytest.Function) -> Collected:
        code = inspect.getsource(item.function) if self._migrates else ""
        return Collected(code, is_system=bool(item.get_closest_marker("system")))

    def _serve(self, session: pytest.Session, items: dict[str, pytest.Item]) -> NoReturn:
        try:
            self._take_reached()
            self._pipe.send(os.getpid())
            while True:
                test, mutant_id = self._pipe.recv()
                self._pipe.send(self._run(items[test], mutant_id))
        finally:
            with suppress(BaseException):
                session._setupstate.teardown_exact(None)
            os._exit(0)

    def _run(self, item: pytest.Item, mutant_id: str) -> Result:
        item.session._setupstate.teardown_exact(item)  # the previous test's module, if this one has another
        item._repr_failure_py = lambda info, *args, **kwargs: info.exconly()  # a traceback takes longer than most tests
        item._report_sections.clear()
        os.environ["MUTANT"] = self._switch.selected = mutant_id
        start = time.monotonic()
        with catch_warnings_for_item(item.config, item.ihook, "runtest", item):
            reports = runtestprotocol(item, log=False, nextitem=item.parent)
        errors = [str(report.longrepr) for report in reports if report.failed]
        return Result(not errors, time.monotonic() - start, self._take_reached(), " ".join(errors))

    def _take_reached(self) -> str:
        reached = " ".join(self._switch.reached.union(self._reached_file.read_text().split()))
        self._switch.reached.clear()
        self._reached_file.write_text("")
        return reached
