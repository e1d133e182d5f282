"""Workers of different releases read each other's names, so the text must stay as the last release stores it."""

import os
import re
import socket

import pytest
from django.core.management import call_command

from django_pgqueue.models import Job, Worker
from tests.support.app.tasks import nothing
from tests.support.app.worker_tasks import mark_and_wait_for
from tests.support.helpers import run_sql, wait_until
from tests.support.workers.processes import barrier, wait_for_mark

pytestmark = pytest.mark.django_db(transaction=True)

NAMES_SQL = "SELECT application_name FROM pg_stat_activity WHERE datname = current_database()"


def test_the_names_of_a_worker_its_claims_and_its_sessions(start_worker):
    worker = start_worker().wait_ready()
    with barrier(7):
        mark_and_wait_for.enqueue("started", 7)
        wait_for_mark("started")
        name = wait_until(Worker.objects.first).name

        assert re.fullmatch(f"{re.escape(socket.gethostname())}:{worker.pid}:[0-9a-f]{{8}}", name)
        token = re.fullmatch(f"{re.escape(name)}:{worker.child_pid}:([0-9a-f]{{8}})/1", Job.objects.get().claimed_by)[1]
        expected = {
            f"pgqueue maintenance {worker.pid}",
            f"pgqueue listener {worker.pid}",
            f"pgqueue child {worker.pid} {token}",
            f"pgqueue task {token}",
        }
        wait_until(lambda: expected <= {each for (each,) in run_sql(NAMES_SQL)}, "the sessions")


def test_the_owner_of_a_job_that_runs_in_the_foreground():
    call_command("pgqueue", "run", nothing.enqueue().id)

    assert Job.objects.get().claimed_by == f"{socket.gethostname()}:{os.getpid()}:foreground"
