"""Handlers of dead letters during an upgrade from the last release, and after a rollback to it."""

import pytest

from tests.support.helpers import sql
from tests.support.projects.releases import LAST_RELEASE

pytestmark = pytest.mark.history

TASKS = """
import os

def call_provider():
    if "IS_REPAIRED" not in os.environ:
        raise OSError

@task(queue_name="handlers", max_attempts=1)
def refund(number):
    call_provider()

@task(max_attempts=1, on_dead_letter=refund)
def ship(number):
    call_provider()
"""
SHIP = "from parcels.tasks import ship; "
REQUEUE = "from django_pgqueue.models import Job; Job.objects.filter(status='failed', %s).requeue()"
HANDLERS = "SELECT args ->> 0, status FROM django_pgqueue_job WHERE task_path ~ 'refund' ORDER BY 1"
BURST = ("-m", "django", "runworker", "--burst")


@pytest.fixture
def site(site):
    with (site.folder / "settings.py").open("a") as settings:
        settings.write('TASKS["default"]["QUEUES"] = ["default", "handlers", "later"]')
    with (site.folder / "parcels/tasks.py").open("a") as tasks:
        tasks.write(TASKS)
    return site


def test_a_handler_that_the_last_release_has_called_finishes_after_a_requeue(site):
    site.install()
    site.migrate()
    site.install(LAST_RELEASE)
    site.shell(f"{SHIP}ship.enqueue(1); ship.using(queue_name='later').enqueue(2)")
    site.python(*BURST, "--exclude-queue", "later")
    site.install()
    site.python(*BURST, "--queue", "later")
    assert sql(site.database, HANDLERS) == [("1", "failed"), ("2", "pending")]

    site.shell(REQUEUE % "")
    site.python(*BURST, IS_REPAIRED="1")

    assert sql(site.database, HANDLERS) == [("1", "done"), ("2", "cancelled")]


def test_the_last_release_runs_stops_and_enqueues_handlers_after_a_rollback(site):
    site.install()
    site.migrate()
    site.shell(f"{SHIP}ship.enqueue(1); ship.enqueue(2); ship.using(queue_name='later').enqueue(3)")
    site.python(*BURST, "--queue", "default")

    site.install(LAST_RELEASE)
    site.shell(REQUEUE % "args=[1]")
    site.python(*BURST, "--queue", "later")
    site.python(*BURST, IS_REPAIRED="1")

    assert sql(site.database, HANDLERS) == [("1", "cancelled"), ("2", "done"), ("3", "done")]
