"""Real workers: ``runworker`` in a process of its own, on the database of the test."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from signal import SIGKILL, SIGTERM, Signals
from typing import Any

from django.db import connections
from django.db.models.functions import Now

from django_pgqueue.db.notifications import ANY_KEY, FIRST_LEADER_KEY
from django_pgqueue.models import Job
from tests.settings import database_url
from tests.support.app.models import Mark
from tests.support.app.worker_tasks import write_after_reading
from tests.support.helpers import PATIENCE_SECONDS, expire_lease, row, run_sql, second_connection, wait_until
from tests.support.jobs import new_job
from tests.support.workers.forks import ForkedProcess
from tests.support.workers.process_groups import signal_group

ROOT = Path(__file__).resolve().parents[3]
HAS_PROC = sys.platform == "linux"


# Environments for `start_worker`. The lease stays long, because a short one also shortens the worker's statement
# timeouts, which then expire on a busy machine. End leases with `expire_leases` or `expire_until_recovered`.
OFTEN = {"HEARTBEAT_SECONDS": "0.3"}  # renews leases, reports and looks for expired leases three times a second
RECOVERING = {**OFTEN, "RECOVER_AT_ONCE": "1", "BACKOFF": "0"}  # doesn't first give other workers time to reconnect


def _pooled_url() -> str | None:
    """The database URL for workers under --through-pgbouncer."""
    return os.environ.get("WORKER_DATABASE_URL")


class RunningWorker:
    """A started worker, forked from a process that has imported Django. *log* is its output so far."""

    def __init__(self, log_file: Path, *flags: str, **environment: str) -> None:
        self.log_file = log_file
        self.process = self._start(
            ["runworker", *flags],
            {
                **os.environ,
                "DJANGO_SETTINGS_MODULE": "tests.settings",
                "TEST_DATABASE": connections["default"].settings_dict["NAME"],
                # Otherwise each of its processes would set up the suite's server again.
                "DATABASE_URL": _pooled_url() or database_url,
                **environment,
            },
        )

    def _start(self, arguments: list[str], environment: dict[str, str]) -> ForkedProcess | subprocess.Popen[bytes]:
        return ForkedProcess("django", arguments, environment, self.log_file)

    @property
    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    @property
    def warnings(self) -> list[str]:
        """The warning lines, except the pooler warning when the suite runs through PgBouncer."""
        lines = (line for line in self.log.splitlines() if "WARNING" in line)
        return [line for line in lines if "Notifications do not arrive" not in line or not _pooled_url()]

    def wait_ready(self) -> RunningWorker:
        self.wait_for_log(r"Child \d+ is ready")
        return self

    def wait_for_log(self, pattern: str) -> re.Match[str]:
        def search() -> re.Match[str] | None:
            assert self.process.poll() is None or re.search(pattern, self.log), f"the worker ended:\n{self.log}"
            return re.search(pattern, self.log)

        return wait_until(search, f"the log to match {pattern!r}")

    @property
    def child_pid(self) -> int:
        """The process id of the newest child."""
        return int(re.findall(r"Child (\d+) is ready", self.log)[-1])

    @property
    def pid(self) -> int:
        return self.process.pid

    def signal(self, number: Signals) -> None:
        os.kill(self.pid, number)

    def children(self) -> list[int]:
        """The process ids of its children, including exited ones that it has not reaped."""
        return children_of(self.pid)

    def signal_child(self, number: Signals) -> None:
        """Send a signal to the newest child only."""
        os.kill(self.child_pid, number)

    def signal_all(self, number: Signals) -> None:
        """Send a signal to the worker and its children at once."""
        os.killpg(self.process.pid, number)

    def wait(self) -> int:
        """Wait for the worker to exit, and return its exit code."""
        return self.process.wait(PATIENCE_SECONDS)

    def stop(self) -> int:
        """SIGTERM, and wait."""
        self.signal(SIGTERM)
        return self.wait()

    def kill_all(self) -> None:
        """Kill the whole process tree at once, like a power failure."""
        self.process.kill()
        signal_group(self.process.pid, SIGKILL)  # it may not have created its group yet
        self.process.wait(PATIENCE_SECONDS)


class FreshWorker(RunningWorker):
    """A worker in a new interpreter, for tests of startup or of interpreter settings."""

    command: tuple[str, ...] = ()  # a wrapper command, if any
    python = sys.executable

    def _start(self, arguments: list[str], environment: dict[str, str]) -> subprocess.Popen[bytes]:
        with self.log_file.open("w") as output:
            return subprocess.Popen(
                [*self.command, self.python, "-m", "django", *arguments],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )


class FirstProcess(FreshWorker):
    """A worker that is PID 1 of a namespace of its own, as in a container."""

    # Without root privileges, become root in a user namespace.
    as_root = () if os.geteuid() == 0 else ("--map-root-user",)
    command = ("unshare", *as_root, "--pid", "--fork", "--kill-child", "--mount-proc")

    @property
    def pid(self) -> int:
        """The process id outside the namespace."""
        [pid] = wait_until(lambda: children_of(self.process.pid), "the namespace's first process")
        return pid


def worker_class_for(environment: dict[str, str]) -> type[RunningWorker]:
    """Variables that are read only at interpreter startup need a `FreshWorker`."""
    return (
        FreshWorker
        if any(name.startswith(("LC_", "PYTHON", "PAUSE_STARTUP")) for name in environment)
        else RunningWorker
    )


def read_proc(path: str) -> str:
    """Read a file in ``/proc``. It is empty if its process is gone, which can also happen after the file is opened."""
    try:
        return Path("/proc", path).read_text()
    except FileNotFoundError, ProcessLookupError:
        return ""


def children_of(pid: int) -> list[int]:
    if not HAS_PROC:
        return [int(child) for child in subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout.split()]
    return [int(child) for child in read_proc(f"{pid}/task/{pid}/children").split()]


def is_alive(pid: int) -> bool:
    """A process that has exited counts as dead, also before it is reaped (state Z) and meanwhile (X)."""
    if HAS_PROC:
        state = read_proc(f"{pid}/stat").rpartition(")")[2]
    else:
        state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout
    return state.strip()[:1] not in ("", "Z", "X")


@contextmanager
def barrier(key: int) -> Iterator[Any]:
    """Hold the advisory lock *key*, which tasks wait for, until ``release()``."""
    with second_connection() as connection, connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(%s)", [key])
        yield _Barrier(cursor, key)


class _Barrier:
    def __init__(self, cursor: Any, key: int) -> None:
        self._cursor = cursor
        self._key = key

    def release(self) -> None:
        self._cursor.execute("SELECT pg_advisory_unlock_all()")


def sleeping_supervisors():
    """The process ids of the supervisors that hold the idle lock for all queues."""
    found = run_sql(
        "SELECT application_name FROM pg_stat_activity JOIN pg_locks USING (pid) WHERE locktype = 'advisory'"
        " AND granted AND objid = %s AND application_name ~ '^pgqueue (listener|bell) '"
        " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
        [ANY_KEY],
    )
    return [int(name.split()[-1]) for (name,) in found]


def take_over(job_id: int) -> None:
    """Transfer a running job to another worker, with a long lease."""
    run_sql(
        "UPDATE django_pgqueue_job SET claim_version = 7, claimed_by = 'another worker',"
        " lease_until = now() + interval '1 hour' WHERE id = %s",
        [job_id],
    )


def expire_leases() -> None:
    """Expire all leases after the workers were killed, once the server has finished their last statements."""
    busy = (
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state <> 'idle'"
        " AND application_name ~ '^pgqueue (child|maintenance) '"
    )
    wait_until(lambda: not run_sql(f"SELECT EXISTS ({busy})")[0][0], "the killed workers' statements to end")
    for job_id in Job.objects.filter(status="running").values_list("pk", flat=True):
        expire_lease(job_id)


def expire_until_recovered(job_id: int | str) -> None:
    """Expire the job's first claim, and again if a renewal was still under way, until a worker has recovered it."""
    claim = Job.objects.filter(pk=job_id, status="running", claim_version=1)
    wait_until(lambda: not claim.update(lease_until=Now() - timedelta(seconds=1)), "the job to be recovered")


def cancel_running(job_id: int | str) -> None:
    """Cancel a running job, and try again if its worker has locked it for a heartbeat or a progress report."""
    wait_until(lambda: Job.objects.filter(pk=job_id).cancel().running, f"job {job_id} to be cancelled")


def wait_for_mark(note: str, count: int = 1) -> None:
    """Wait until tasks have left the mark *note* at least *count* times."""
    wait_until(lambda: Mark.objects.filter(note=note).count() >= count, f"mark {note!r}")


def wait_for_status(job_id: int | str, status: str) -> None:
    wait_until(lambda: row(job_id, "status") == (status,), f"job {job_id} to be {status}")


def listener() -> tuple[int, str, bool] | None:
    """
    Return the leader's listening backend: its process id, its state, and whether it holds no snapshot.

    There can be two listeners after a connection is lost without the server noticing, but only one holds the lock.
    """
    found = run_sql(
        "SELECT pid, state, backend_xmin IS NULL FROM pg_stat_activity JOIN pg_locks USING (pid)"
        " WHERE datname = current_database() AND application_name LIKE 'pgqueue listener%%'"
        " AND locktype = 'advisory' AND granted AND objid >= %s",
        [FIRST_LEADER_KEY],
    )
    return found[0] if found else None


class PipeControlledJob:
    """A running job in the database *using* that blocks on a pipe, not on the database, until `finish`."""

    def __init__(self, folder: Path, using: str = "default") -> None:
        self._pipe = folder / "pipe"
        self._effects = folder / "effects"
        self._using = using
        for path in (self._pipe, self._effects):
            path.unlink(missing_ok=True)
        os.mkfifo(self._pipe)
        args = json.dumps([str(self._pipe), str(self._effects)])
        job = new_job(task_path=write_after_reading.module_path, args=args)
        self.id = Job.objects.db_manager(using).enqueue(job).id
        wait_until(lambda: self._row().status == "running", "a running job")
        # The row is "running" before the worker has received the result of its claim.
        self._writer = wait_until(self._open, "the task to read")

    def finish(self) -> None:
        os.write(self._writer, b"done")
        os.close(self._writer)

    def assert_ran_once(self) -> None:
        assert self._effects.read_text() == "done\n"
        job = self._row()
        assert (job.status, job.attempts, job.claim_version) == ("done", 1, 1)

    def _row(self) -> Job:
        return Job.objects.using(self._using).get(pk=self.id)

    def _open(self) -> int | None:
        with suppress(OSError):  # the task is not reading yet
            return os.open(self._pipe, os.O_WRONLY | os.O_NONBLOCK)
        return None


@contextmanager
def trigger_barrier(key: int) -> Iterator[_Barrier]:
    """A `barrier` for triggers: ``pgqueue_test_is_held()`` returns, without blocking, whether *key* is held."""
    run_sql(
        "CREATE FUNCTION pgqueue_test_is_held() RETURNS bool LANGUAGE sql VOLATILE AS"
        f" $$SELECT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = {key})$$"
    )
    try:
        with barrier(key) as lock:
            yield lock
    finally:
        run_sql("DROP FUNCTION pgqueue_test_is_held()")


CLAIM, SUCCESS = "SET status = 'running'", "SET status = 'done'"  # fragments that identify the statements


def child_is_blocked_in(statement: str) -> bool:
    """Whether a control loop's *statement* is waiting in a trigger at a `trigger_barrier`."""
    return bool(
        run_sql(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'"
            " AND application_name LIKE 'pgqueue child%%' AND position(%s IN query) > 0",
            [statement],
        )[0][0]
    )
