"""The child that sends a worker's last alerts."""

import pytest
from django.db import connection

from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.ipc.protocol import MAX_CLAIMS_PER_LINE, SendTaskFinished
from django_pgqueue.worker.supervisor import last_signals
from django_pgqueue.worker.supervisor.last_signals import config_within, send_last_signals
from tests.settings import database_url
from tests.support.database.rows import unchanged
from tests.support.helpers import wait_until, worker_config
from tests.support.jobs import enqueue
from tests.support.workers.stand_ins import FakeChild


@pytest.mark.system
@pytest.mark.django_db(transaction=True)
def test_it_claims_nothing_before_it_reads_the_command_to_stop(monkeypatch):
    monkeypatch.setenv("TEST_DATABASE", connection.settings_dict["NAME"])
    monkeypatch.setenv("DATABASE_URL", database_url)
    stop = ChildProcess.stop

    def stop_after_an_iteration(child, grace):
        wait_until(lambda: child.vitals().database_ok_at)
        stop(child, grace)

    monkeypatch.setattr(ChildProcess, "stop", stop_after_an_iteration)

    with unchanged(enqueue()):
        send_last_signals(worker_config(), "worker", [0], lambda: True)


@pytest.mark.parametrize(
    ("seconds", "startup", "imports_urls"),
    [(30, 1, True), (9, 1, False), (30, 20, False), (999, 40, False), (999, None, False)],
)
def test_it_imports_the_urls_only_with_ample_time(seconds, startup, imports_urls):
    assert config_within(seconds, worker_config(imports_urls=True), startup).imports_urls is imports_urls


def test_it_is_told_of_more_dead_letters_than_fit_into_one_command(monkeypatch):
    child, job_ids = FakeChild(), list(range(MAX_CLAIMS_PER_LINE + 1))
    child.code = 0
    monkeypatch.setattr(last_signals, "ChildProcess", lambda *arguments, **options: child)

    send_last_signals(worker_config(), "worker", job_ids, lambda: True)

    assert child.commands[:2] == [SendTaskFinished(job_ids[:-1]), SendTaskFinished(job_ids[-1:])]
