"""The child that sends a worker's last alerts."""

import pytest
from django.db import connection

from django_pgqueue.worker.ipc.process import ChildProcess
from django_pgqueue.worker.supervisor.last_signals import config_within, send_last_signals
from tests.settings import database_url
from tests.support.helpers import enqueue, wait_until, worker_config
from tests.support.rows import unchanged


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
