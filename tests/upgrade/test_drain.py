"""Draining while a supervisor and its child are from different releases."""

import os
from signal import SIGKILL

import pytest

from django_pgqueue.exceptions import DrainNotSupported
from django_pgqueue.models import Worker
from tests.support.helpers import wait_until
from tests.support.old_workers import Parcel

pytestmark = pytest.mark.history


def test_a_released_worker_is_refused_and_a_released_child_never_confirms(site, start_worker):
    workers = Worker.objects.using("upgraded")
    site.install()
    site.migrate()
    current = start_worker("--concurrency", "1", LEASE_SECONDS="6", **site.environment).wait_ready()
    site.install("0.2.0")
    released = start_worker(**site.environment).wait_ready()
    with pytest.raises(DrainNotSupported):
        wait_until(workers.filter(process_id=released.pid).first).drain()
    assert released.stop() == 0

    child = current.child_pid
    os.kill(child, SIGKILL)
    wait_until(lambda: current.child_pid != child, "a child of the released version")
    workers.get().drain()
    current.wait_for_log("This worker was drained")

    parcel = Parcel(site)
    parcel.wait_for("running", 1)
    parcel.wait_for_renewal()
    parcel.let_in()
    parcel.wait_for("done", 1)
    assert workers.get().is_claiming
    assert current.stop() == 0
