"""Up to 0.20.0, a job that was held for an effect left its order."""

import pytest

from tests.support.helpers import sql

pytestmark = pytest.mark.history

TASKS = """
from pathlib import Path

@task(order_key="{customer}", backoff=0)
def move(customer, address):
    def tell_carrier():
        if address == "old" and not Path("up").exists():
            raise ConnectionError

    django_pgqueue.once(f"{customer}:{address}", tell_carrier)
"""
MOVE = "from parcels.tasks import move; move.enqueue({0!r}, 'old'); move.enqueue({0!r}, 'new')"
JOBS = "SELECT status FROM django_pgqueue_job ORDER BY id"
FINISHED = "SELECT args ->> 1 FROM django_pgqueue_job WHERE args ->> 0 = %s AND status = 'done' ORDER BY finished_at"


def work(site):
    site.python("-m", "django", "runworker", "--burst")
    return [status for (status,) in sql(site.database, JOBS)]


def test_a_job_that_0_20_0_has_held_runs_and_strands_no_order(site):
    with (site.folder / "parcels/tasks.py").open("a") as tasks:
        tasks.write(TASKS)
    site.install("0.20.0")
    site.migrate()
    site.shell(MOVE.format("ann"))
    assert work(site) == ["held", "done"]

    site.install()
    site.migrate()
    site.shell(f"{MOVE.format('bob')}; move.enqueue('ann', 'newest')")
    assert work(site) == ["held", "done", "held", "blocked", "done"]
    (site.folder / "up").touch()
    site.python("-m", "django", "pgqueue", "effects", "--holding", "--not-happened")

    assert work(site) == ["done"] * 5
    assert sql(site.database, FINISHED, ["bob"]) == [("old",), ("new",)]
