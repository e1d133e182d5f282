"""Run the manual's recipes for settings and startup in a separate project, with native and Celery tasks."""

import re

import pytest
from django.db import connection

from django_pgqueue.models import Job
from tests.support.projects.project import Project, new_database, server_environment, write_celery_site
from tests.support.repository.documents import DOCS, blocks, code, section, table

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]

TASKS = """
import os, time

from celery.exceptions import Reject
from celery.utils.log import get_task_logger

@task(max_attempts=1)
def native():
    raise OSError

@app.task
def invoice():
    raise OSError

@app.task
def refund():
    get_task_logger(__name__).error("This line must not take the place of the alert.")
    raise OSError

@app.task
def rejected():
    raise Reject(requeue=False)

@app.task(time_limit=0.2)
def slow():
    time.sleep(60)

@app.task
def crash():
    os._exit(1)

@app.task(throws=(KeyError,))
def tolerated():
    raise KeyError

@app.task(rate_limit="1/h")
def limited():
    pass

@app.task(bind=True)
def flaky(self):
    if not self.request.retries:
        raise self.retry(exc=OSError(), countdown=0)
"""
WEBHOOK = """
def urlopen(request, timeout):
    file = open("posts", "ab")
    file.write(request.data + b"\\n")
    return file
"""
OWN_HANDLER = """
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "loggers": {"django_pgqueue": {"handlers": ["console"]}},
}
"""
DIGEST = """
from shop import tasks
tasks.mail_admins = print
mail_dead_letters.call(scheduled_for=(datetime.now().astimezone() + timedelta(minutes=1)).isoformat())
"""
# With --workers or --reload, uvicorn imports the application in its event loop.
SERVER = """
import asyncio, sys

from django.db import connection
from django.db.backends.signals import connection_created

sessions = []
connection_created.connect(lambda connection, **signal: sessions.append(connection.connection), weak=False)

async def load():
    import asgi

asyncio.run(load()) if sys.argv[1] == "in an event loop" else __import__("asgi")
assert sessions and all(each.closed for each in sessions) and not connection._connection_pools
"""
ASGI = """
from django.core.asgi import get_asgi_application

application = get_asgi_application()

from shop.tasks import count, legacy
"""


def recipe(document, word):
    [text] = [block.text for block in blocks(DOCS / document, "python") if word in block.text]
    return text


def append(path, *texts):
    with path.open("a") as file:
        file.write("\n".join(texts))


def manage(project, *words):
    return project.run("python", "-m", "django", *words)


def shell(project, text):
    return project.run("python", "-c", f"import django; django.setup()\nfrom shop.tasks import *\n{text}")


def task_names(text):
    return sorted(re.findall(r"shop\.tasks\.(\w+)", text))


@pytest.fixture
def project(tmp_path):
    """A project with its own database, because the test database lacks the tables of the bridge."""
    with new_database("recipes") as (name, server):
        write_celery_site(tmp_path, name)
        append(tmp_path / "shop/tasks.py", TASKS)
        environment = {"DJANGO_SETTINGS_MODULE": "settings", "SLACK_WEBHOOK": "https://slack.test/webhook"}
        project = Project(tmp_path, server | environment)
        manage(project, "migrate")
        yield project


def test_slack_and_the_digest_report_each_task_that_has_dead_letters(project, tmp_path):
    page = "operations/alerts.md"
    append(tmp_path / "settings.py", recipe("howto/logging.md", "JobFilter"), recipe(page, "SLACK_WEBHOOK"))
    append(tmp_path / "shop/slack.py", recipe(page, "class SlackHandler"), WEBHOOK)
    append(tmp_path / "shop/tasks.py", recipe(page, "mail_dead_letters"))
    celery_tasks = "invoice, invoice, refund, rejected, tolerated, flaky, slow"
    shell(project, f"crash.delay(); native.enqueue(); [each.delay() for each in ({celery_tasks})]")

    manage(project, "runworker", "--burst", "--concurrency", "1")

    failed = ["crash", "invoice", "native", "refund", "rejected", "slow"]
    posts = (tmp_path / "posts").read_text()
    assert task_names(posts) == failed[:-1]
    assert "Error in celery.worker" in posts  # Celery logs a time limit outside the job.
    assert sorted(re.findall(r"\d of \S*shop\.tasks\.(\w+)", shell(project, DIGEST))) == failed


@pytest.mark.parametrize(
    "logging",
    [
        recipe("operations/alerts.md", "CRITICAL"),
        recipe("howto/logging.md", "JobFilter"),
        "LOGGING = {'version': 1, 'disable_existing_loggers': False, 'root': {'level': 'WARNING'}}",
        OWN_HANDLER,
    ],
    ids=["no root logger", "root handler", "root logger without a handler", "handler for the worker"],
)
def test_the_log_still_names_each_dead_letter_once_beside_slack(project, tmp_path, logging):
    page = "operations/alerts.md"
    append(tmp_path / "settings.py", logging, recipe(page, "SLACK_WEBHOOK"))
    append(tmp_path / "shop/slack.py", recipe(page, "class SlackHandler"), WEBHOOK)
    shell(project, "native.enqueue_many([[], []]); invoice.delay(); invoice.delay()")

    output = manage(project, "runworker", "--burst", "--concurrency", "1")

    assert len(re.findall(r"shop\.tasks\.native.*failed permanently", output)) == 2
    assert logging == OWN_HANDLER or re.search(r"\d\d:\d\d:\d\d\S* ERROR .*failed permanently", output)
    assert len(re.findall(r"shop\.tasks\.invoice.*raised unexpected", output)) == 2
    assert task_names((tmp_path / "posts").read_text()) == ["invoice", "native"]


def test_the_replacements_for_celerys_commands(project):
    rows = dict(table(section(DOCS / "howto/from-celery.md", "Switch")))
    commands = {code(before)[0].split()[1]: code(after) for before, after in rows.items() if "`celery " in before}

    manage(project, *commands["call"][0].replace("NAME", "shop.tasks.legacy").split())
    shell(project, "legacy.apply_async(countdown=60); limited.delay(); count.enqueue()")
    manage(project, *commands["purge"][0].split())
    manage(project, *commands["status"][0].split())

    assert shell(project, "print(*Job.objects.values_list('status', flat=True))").split() == ["cancelled"] * 4


@pytest.mark.parametrize("database", [{"CONN_MAX_AGE": 600}, {"OPTIONS": {"pool": True}}], ids=["persistent", "pooled"])
@pytest.mark.parametrize(
    ("call", "imported"),
    [("count.enqueue()", "directly"), ("legacy.delay()", "directly"), ("legacy.delay()", "in an event loop")],
)
def test_the_snippet_for_calls_at_startup_leaves_nothing_open(tmp_path, database, call, imported):
    write_celery_site(tmp_path, connection.settings_dict["NAME"])
    append(tmp_path / "settings.py", f"DATABASES['default'] |= {database}")
    append(tmp_path / "asgi.py", ASGI, call, recipe("howto/startup.md", "close_pool"))
    project = Project(tmp_path, {**server_environment(), "DJANGO_SETTINGS_MODULE": "settings"})

    project.run("python", "-c", SERVER, imported)

    assert Job.objects.count() == 1
