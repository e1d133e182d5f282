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
STOPS = "SELECT count(*) FROM django_pgqueue_lanecall WHERE due_at > now() + interval '1 day'"


def work(site):
    site.python("-m", "django", "runworker", "--burst")
    return [status for (status,) in sql(site.database, JOBS)]


@pytest.mark.parametrize("is_reversed", [False, True])
def test_workers_of_0_20_0_strand_no_order_before_or_after_the_migration(site, is_reversed):
    with (site.folder / "parcels/tasks.py").open("a") as tasks:
        tasks.write(TASKS)
    site.install("0.20.0")
    site.migrate()
    site.shell(MOVE.format("ann"))
    assert work(site) == ["held", "done"]

    site.install()
    site.migrate()
    site.install("0.20.0")
    site.shell(f"{MOVE.format('bob')}; move.enqueue('ann', 'newest')")
    assert work(site) == ["held", "done", "held", "blocked", "done"]

    if is_reversed:
        site.install()
        site.python("-m", "django", "migrate", "django_pgqueue", "0047")
        site.install("0.20.0")
        assert sql(site.database, STOPS) == [(0,)]
        assert work(site) == ["held", "done", "held", "done", "done"]
    (site.folder / "up").touch()
    site.python("-m", "django", "pgqueue", "effects", "--holding", "--not-happened")
    assert work(site) == ["done"] * 5
    assert sql(site.database, FINISHED, ["bob"]) == ([("new",), ("old",)] if is_reversed else [("old",), ("new",)])
