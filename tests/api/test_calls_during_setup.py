"""A web server may fork after ``AppConfig.ready()``, so a call there must leave no connection for it to share."""

from textwrap import indent

import pytest
from django.db import connection

from django_pgqueue.models import Job
from tests.support.projects.project import Project, new_database, server_environment, write_celery_site

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]

APPS = """
import asyncio, contextlib, threading

from django.apps import AppConfig
from django.db import connection, transaction
from django.db.backends.signals import connection_created

from django_pgqueue import JobKeyHeld, publish
from django.tasks.signals import task_enqueued

sessions = []
connection_created.connect(lambda connection, **signal: sessions.append(connection.connection), weak=False)

class Config(AppConfig):
    name = "shop"

    def ready(self):
        from .tasks import app, count, legacy
"""
EVERY_CALL = """
async def delay_in_loop():
    legacy.delay()

def fail():
    with contextlib.suppress(JobKeyHeld):
        count.using(job_key="once", if_exists="error").enqueue()

task_enqueued.connect(lambda task_result, **signal: task_result.refresh(), weak=False)
for number, call in enumerate([
    count.enqueue,
    count.using(job_key="once").enqueue,
    count.using(job_key="once").enqueue,
    fail,
    lambda: count.using(depends_on=[count.enqueue()]).enqueue(),
    lambda: count.enqueue_many([[]]),
    lambda: asyncio.run(count.aenqueue()),
    lambda: asyncio.run(count.aenqueue_many([[]])),
    lambda: publish("started", {}),
    legacy.delay,
    lambda: app.send_task(legacy.name),
    lambda: asyncio.run(delay_in_loop()),
    app.control.ping,
]):
    call()
    assert sessions and all(each.closed for each in sessions) and not connection._connection_pools, number
"""
OWN_CONNECTION = """
connection.ensure_connection()
count.enqueue(), legacy.delay()
assert sessions == [connection.connection] and not sessions[0].closed
"""
OWN_TRANSACTION = """
with transaction.atomic():
    count.enqueue(), legacy.delay()
"""
OWN_POOL = """
(pool := connection.pool).open()
count.enqueue(), legacy.delay()
assert not pool.closed and connection.connection is None
"""
POOL_OF_OTHER_THREAD = """
def connect_in_thread(**signal):
    thread = threading.Thread(target=lambda: (connection.connect(), connection.close()))
    thread.start(), thread.join()

task_enqueued.connect(connect_in_thread)
count.enqueue(), legacy.delay()
assert not connection.pool.closed
"""
MANUAL_COMMIT = """
count.enqueue(), legacy.delay()
transaction.commit()
"""
PERSISTENT, POOLED = {"CONN_MAX_AGE": 600}, {"OPTIONS": {"pool": True}}


def project_with(directory, ready, database):
    write_celery_site(directory, connection.settings_dict["NAME"])
    with (directory / "settings.py").open("a") as file:
        file.write(f"DATABASES['default'] |= {database}")
    (directory / "shop/apps.py").write_text(APPS + indent(ready, " " * 8))
    return Project(directory, {**server_environment(), "DJANGO_SETTINGS_MODULE": "settings"})


@pytest.mark.parametrize("database", [PERSISTENT, POOLED], ids=["persistent", "pooled"])
def test_calls_leave_nothing_open_until_the_setup_has_ended(tmp_path, database):
    later = "from shop import apps, tasks; tasks.count.enqueue(); assert apps.connection.connection"

    project_with(tmp_path, EVERY_CALL, database).run("python", "-c", f"import django; django.setup(); {later}")

    assert Job.objects.count() == 12


@pytest.mark.parametrize(
    ("ready", "database"),
    [
        pytest.param(OWN_CONNECTION, PERSISTENT, id="connection"),
        pytest.param(OWN_TRANSACTION, POOLED, id="transaction"),
        pytest.param(OWN_POOL, POOLED, id="pool"),
        pytest.param(POOL_OF_OTHER_THREAD, POOLED, id="other thread"),
        pytest.param(MANUAL_COMMIT, POOLED | {"AUTOCOMMIT": False}, id="no autocommit"),
    ],
)
def test_what_the_project_still_needs_stays_open(tmp_path, ready, database):
    project_with(tmp_path, ready, database).run("python", "-c", "import django; django.setup()")

    assert Job.objects.count() == 2


@pytest.mark.parametrize("call", ["count.enqueue()", "count.enqueue_many([[]])", "legacy.delay()"])
def test_a_call_that_stops_migrate_names_the_remedy(tmp_path, call):
    with new_database("unmigrated") as (name, _):
        output = project_with(tmp_path, call, {"NAME": name}).run("bash", "-c", "! python -m django migrate")

    assert "Move it out of AppConfig.ready()" in output.splitlines()[-1]
