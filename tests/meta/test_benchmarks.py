"""Tests for the benchmark harness: its output format, and that it rejects runs with lost or duplicated jobs."""

import json
import os
import subprocess
import sys

import pytest
from django.db import connection
from psycopg.conninfo import make_conninfo

from tests.benchmarks import __main__ as benchmarks
from tests.benchmarks import io, mixed, waiting
from tests.benchmarks.systems import PEERS, System, Variant
from tests.support.workers.processes import ROOT

FAULTY_WORKER = """
import signal, sys
from tests.benchmarks.record import record
for number in {numbers}:
    record(number)
signal.pause()
"""


@pytest.fixture
def server(transactional_db):
    """Return the conninfo of the test server, for --server."""
    parameters = connection.get_connection_params()
    return make_conninfo(
        **{name: parameters[name] for name in ("host", "port", "user", "password") if name in parameters}
    )


def benchmark_databases():
    with connection.cursor() as cursor:
        cursor.execute("SELECT datname FROM pg_database WHERE datname LIKE 'pgqueue_bench_%'")
        return cursor.fetchall()


@pytest.mark.slow
@pytest.mark.extended
def test_drain_writes_json_and_cleans_up(server, tmp_path):
    output = tmp_path / "drain.json"
    arguments = ("drain", "--server", server, "--jobs", "200", "--runs", "1", "--variants", "sync-1", "--json", output)

    subprocess.run([sys.executable, "-m", "tests.benchmarks", *arguments, "--data", tmp_path], cwd=ROOT, check=True)

    run = json.loads(output.read_text())
    ours = next(result for result in run["results"] if result["system"] == "django_pgqueue")
    assert (run["benchmark"], ours["variant"], ours["runs"], ours["jobs"]) == ("drain", "sync-1", 1, 200)
    assert ours["jobs_per_s"] > 0
    assert {"cpu", "cores", "postgresql", "settings"} <= run["machine"].keys()
    assert [path.name for path in tmp_path.iterdir()] == ["drain.json"]
    assert benchmark_databases() == []


@pytest.mark.slow
@pytest.mark.extended
def test_the_proxy_counts_one_round_trip_per_enqueue(server, tmp_path):
    result = run_once(server, tmp_path, "network", "enqueue")

    assert result["round_trips_per_job"] == 1


@pytest.mark.slow
@pytest.mark.extended
def test_io_counts_the_connections_of_the_plain_loop(server, tmp_path):
    result = run_once(server, tmp_path, "io", "pool")

    assert (result["connections"], result["failed_attempts"]) == (io.POOL, 0)


@pytest.mark.slow
@pytest.mark.extended
def test_waiting_tasks_reach_the_http_server_without_threads(server, tmp_path, monkeypatch):
    monkeypatch.setattr(waiting, "WAIT_SECONDS", 0.1)

    result = run_once(server, tmp_path, "waiting", "production")

    assert result["failed_attempts"] == 0 and result["threads"] < 64


@pytest.mark.slow
@pytest.mark.extended
def test_paused_postpones_and_resumes_every_job(server, tmp_path):
    result = run_once(server, tmp_path, "paused", "limited")

    assert min(result["jobs_per_s"], result["wal_bytes_per_job"], result["resumed_per_s"]) > 0


@pytest.mark.slow
@pytest.mark.extended
def test_dead_letters_waits_for_every_handler(server, tmp_path):
    result = run_once(server, tmp_path, "dead-letters", "handled")

    assert result["seconds"] > result["jobs"] / result["jobs_per_s"]


@pytest.mark.slow
@pytest.mark.extended
def test_mixed_runs_short_jobs_beside_long_ones(server, tmp_path):
    result = run_once(server, tmp_path, "mixed", "long-default")

    assert {"p50_ms", "p99_ms", "late_percent", "logins_per_job"} <= result.keys()


@pytest.mark.slow
@pytest.mark.extended
def test_mixed_runs_urgent_jobs_during_a_mailing(server, tmp_path):
    assert {"p50_ms", "max_ms"} <= run_once(server, tmp_path, "mixed", "urgent").keys()


@pytest.mark.slow
@pytest.mark.extended
def test_loads_runs_a_backlog_of_ordered_jobs(server, tmp_path):
    assert {"jobs_per_s", "claims_per_job"} <= run_once(server, tmp_path, "loads", "ordered-short-1").keys()


@pytest.mark.slow
@pytest.mark.extended
def test_mail_logs_in_once_for_each_slot(server, tmp_path):
    assert 1 <= run_once(server, tmp_path, "mail", "slots-4")["logins"] <= 4


@pytest.mark.slow
@pytest.mark.extended
def test_mail_is_also_measured_without_pipelining_and_to_many_recipients(server, tmp_path):
    result = run_once(server, tmp_path, "mail", "slots-16-no-pipelining-to-30")

    assert (result["pipelining"], result["recipients"]) == (0, 30)


def test_a_wait_counts_as_late_only_while_a_slot_is_free():
    """The job waits from 5 to 50 ms, and all eight slots are taken from 10 to 30."""
    milliseconds = {**dict.fromkeys(range(8), 10), ~0: 30, 8: 50}
    times = {number: at * 10**6 for number, at in milliseconds.items()}

    assert mixed.ms_beside_a_free_slot(5 * 10**6, times[8], times) == 25


def run_once(server, tmp_path, benchmark, variant):
    output = tmp_path / "result.json"
    flags = ["--server", server, "--jobs", "20", "--runs", "1", "--variants", variant, "--data", os.fspath(tmp_path)]
    assert benchmarks.main([benchmark, *flags, "--json", os.fspath(output)]) == 0
    [result] = json.loads(output.read_text())["results"]
    return result


@pytest.mark.linux
def test_celery_is_skipped_without_redis(server, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", "")

    benchmarks.main(
        ["drain", "--peers", "celery", "--server", server, "--variants", "none", "--data", os.fspath(tmp_path)]
    )

    assert "Skipping celery. redis-server is not installed." in capsys.readouterr().err


class Faulty(System):
    """A system without tables whose worker records a fixed list of job numbers."""

    name = "sloppy"
    variants = {"careless": Variant()}
    waiting_sql = "SELECT 0"
    numbers = ""

    def driver(self):
        return [sys.executable, "-c", "print('{}')"]

    def worker_commands(self, variant):
        return [[sys.executable, "-c", FAULTY_WORKER.format(numbers=self.numbers)]]


@pytest.mark.system
@pytest.mark.parametrize(
    ("numbers", "message"),
    [
        ("[*range(49), 7]", "1 of 50 jobs were lost."),
        ("[*range(50), 7]", "50 jobs were run 51 times."),
    ],
    ids=["lost", "doubled"],
)
def test_lost_or_duplicated_job_is_an_error(server, tmp_path, monkeypatch, numbers, message):
    monkeypatch.setitem(PEERS, "sloppy", Faulty)
    monkeypatch.setattr(Faulty, "numbers", numbers)
    monkeypatch.setenv("PYTHONPATH", os.fspath(ROOT))
    output = tmp_path / "drain.json"
    flags = ["--server", server, "--jobs", "50", "--variants", "careless", "--data", os.fspath(tmp_path)]

    code = benchmarks.main(["drain", "--peers", "sloppy", *flags, "--json", os.fspath(output)])

    [result] = json.loads(output.read_text())["results"]
    assert code == 1
    assert result == {"system": "sloppy", "variant": "careless", "runs": 0, "error": message}


def test_report_shows_results_errors_and_goals(tmp_path):
    machine = {"cpu": "a cpu", "cores": 2, "memory_gb": 8, "system": "Linux", "postgresql": "18", "python": "3.13"}
    machine |= {"django": "6.1", "psycopg": "3.3", "fdatasync_per_s": 1_000, "settings": {"fsync": "on"}}
    ours = {"system": "django_pgqueue", "variant": "sync-1", "runs": 3, "jobs_per_s": 41_234.5}
    ours["python_us_per_job"] = 12
    ours["each"] = {"jobs_per_s": [40_000, 41_234.5, 43_000]}
    other = {"system": "graphile-worker", "variant": "async-1", "runs": 1, "jobs_per_s": 50_000, "each": {}}
    failed = {"system": "pgqueuer", "variant": "async-1", "runs": 0, "error": "1 of 50 jobs were lost."}
    file = tmp_path / "drain.json"
    file.write_text(json.dumps({"benchmark": "drain", "machine": machine, "results": [ours, other, failed]}))

    text = benchmarks.report([file], tmp_path / "plots")

    assert "| django_pgqueue | sync-1 | 41,234 (40,000 to 43,000) | 12 | 3 |" in text
    assert "| pgqueuer | async-1 | an error |  | 0 |" in text
    assert "| No-op drain, 1 process | graphile-worker | 0.825 |" in text
    assert "| drain | sync-1 | child's CPU excluding the task, µs/job | 12 | ≤ 15 |" in text
    assert ">0.82<" in (tmp_path / "plots" / "summary.svg").read_text()
    assert "<svg" in (tmp_path / "plots" / "drain.svg").read_text()
