"""Kill a process at each point of `once`, and check the payments made, the job's status and the admin."""

import re
import threading
from collections import Counter
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from signal import SIGKILL

import pytest
from django.urls import reverse

from django_pgqueue import once
from django_pgqueue.models import Job
from tests.support.app import effect_tasks
from tests.support.app.effect_tasks import ask, pay
from tests.support.features.effects import effect_status, run_attempt, run_next_attempt
from tests.support.helpers import PATIENCE_SECONDS, row, run_sql, wait_until
from tests.support.workers.processes import trigger_barrier

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

POLICIES = ("repeat", "hold", "fail")


class PaymentServer(ThreadingHTTPServer):
    """
    Counts the payments for each key, and responds with the count.

    A key's prefix names the point at which its first request hangs, as in ``pay:hold``.
    """

    daemon_threads = True

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.payments = Counter()
        self.waiting = set()
        self.may_end = threading.Event()
        self.both = threading.Barrier(2)  # for the keys that begin with ``meet``
        self.url = f"http://127.0.0.1:{self.server_port}"

    def handle_error(self, request, client_address):
        """The client was killed, or has hung up."""


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        _, what, key = self.path.split("/")
        if what == "pay":
            self.server.payments[key] += 1
        if what == "before" and key.startswith("meet"):
            self.server.both.wait(PATIENCE_SECONDS)
        if key.startswith(f"{what}:") and key not in self.server.waiting:
            self.server.waiting.add(key)
            self.server.may_end.wait()
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(str(self.server.payments[key]).encode())

    def log_message(self, *args):
        pass


@pytest.fixture
def server():
    server = PaymentServer()
    thread = threading.Thread(target=server.serve_forever, name="payment-server")
    thread.start()
    yield server
    server.may_end.set()
    server.shutdown()
    server.server_close()
    thread.join()


@contextmanager
def blocked_before_confirmation():
    """Block the statement that records success, for keys that start with ``confirm``."""
    with trigger_barrier(72) as lock:
        run_sql(
            "CREATE FUNCTION pgqueue_test_confirm() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN"
            " WHILE NEW.status = 'happened' AND pgqueue_test_is_held() LOOP PERFORM pg_sleep(0.01); END LOOP;"
            " RETURN NEW; END$$"
        )
        run_sql(
            "CREATE TRIGGER pgqueue_test BEFORE UPDATE ON django_pgqueue_effect FOR EACH ROW"
            " WHEN (NEW.key LIKE 'confirm:%%') EXECUTE FUNCTION pgqueue_test_confirm()"
        )
        yield lock
        run_sql("DROP FUNCTION pgqueue_test_confirm CASCADE")


def count_confirmations():
    question = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query LIKE '%%_pgqueue_effect%%'"
    return run_sql(question)[0][0]


def shown(admin, key):
    """Return the effect's state as shown in the admin changelist."""
    page = admin.get(reverse("admin:django_pgqueue_effect_changelist"), {"q": key}).content.decode()
    return re.findall(r'class="pgqueue-state \w+">([^<]*)<', page)


@pytest.mark.guarantee("Exactly-once database writes")
def test_a_process_is_killed_at_each_point(start_worker, server, admin):
    points = ("before", "begun", "pay", "confirm", "after")
    with blocked_before_confirmation() as lock:
        jobs = {
            (point, unknown): pay.enqueue(server.url, f"{point}:{unknown}", unknown).job_id
            for point in points
            for unknown in POLICIES
        }
        worker = start_worker("--concurrency", str(len(jobs)), BACKOFF="0").wait_ready()
        wait_until(lambda: len(server.waiting) == 12 and count_confirmations() == 3, "all to reach their points")

        worker.signal_child(SIGKILL)
        lock.release()

        ended = ("done", "held", "failed")
        wait_until(lambda: Job.objects.filter(status__in=ended).count() == len(jobs), "the jobs to end")

    def found(point, unknown):
        key = f"{point}:{unknown}"
        return server.payments[key], *row(jobs[point, unknown], "status"), shown(admin, key)

    happened = ("done", ["happened"])
    unsure = [("held", ["unknown"]), ("failed", ["unknown"])]
    assert {point: [found(point, unknown) for unknown in POLICIES] for point in points} == {
        "before": [(1, *happened)] * 3,
        "begun": [(1, *happened), *((0, *each) for each in unsure)],
        "pay": [(2, *happened), *((1, *each) for each in unsure)],
        "confirm": [(2, *happened), *((1, *each) for each in unsure)],
        "after": [(1, *happened)] * 3,
    }


@pytest.mark.system
def test_remote_service_times_out(server, monkeypatch):
    monkeypatch.setattr(effect_tasks, "TIMEOUT_SECONDS", 0.2)
    found = {}
    for unknown in POLICIES:
        key = f"pay:{unknown}"
        job_id, _ = run_attempt(lambda: once(key, ask, server.url, "pay", key, unknown=unknown))  # noqa: B023
        run_next_attempt(job_id)
        found[unknown] = server.payments[key], *row(job_id, "status"), effect_status(key)

    assert found == {
        "repeat": (2, "done", "happened"),
        "hold": (1, "held", "unknown"),
        "fail": (1, "failed", "unknown"),
    }


@pytest.mark.system
def test_refused_connection_proves_that_nothing_happened(server):
    def refuse(*args):
        raise ConnectionRefusedError

    calls = [refuse, ask]

    def charge():
        call = calls.pop(0)
        return once(
            "charge", call, server.url, "pay", "charge", unknown="hold", nothing_happened=ConnectionRefusedError
        )

    job_id, _ = run_attempt(charge)
    run_next_attempt(job_id)

    assert (server.payments["charge"], *row(job_id, "status")) == (1, "done")


@pytest.mark.slow
def test_two_workers_race_for_one_key_fifty_times(start_worker, server):
    """The server releases both tasks together, just before they call `once`."""
    for _ in range(2):
        start_worker("--concurrency", "1", POLL_SECONDS="0.05").wait_ready()

    for number in range(50):
        jobs = [pay.enqueue(server.url, f"meet-{number}", "fail").id for _ in range(2)]
        wait_until(lambda jobs=jobs: Job.objects.filter(pk__in=jobs, status="done").count() == 2, "both to be done")
        assert set(Job.objects.filter(pk__in=jobs).values_list("return_value", "attempts")) == {(1, 1)}

    assert server.payments == {f"meet-{number}": 1 for number in range(50)}
