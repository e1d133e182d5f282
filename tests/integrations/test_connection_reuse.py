"""Logins, open connections and isolation on a real worker, with poolers and monitoring. See monitored_site/."""

import json
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.helpers import run_sql, wait_until
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database
from tests.support.servers.pooler import pooler_of_test_server

pytestmark = [pytest.mark.package, pytest.mark.pgbouncer, pytest.mark.django_db(transaction=True)]

PACKAGES = (
    "celery",
    "django-prometheus",
    "django-tenants",
    "elastic-apm",
    "newrelic",
    "opentelemetry-instrumentation-psycopg",
    "opentelemetry-sdk",
)
OBSERVERS = ("elastic", "newrelic", "opentelemetry", "prometheus")
JOBS, SLOTS, ALIASES = 160, 2, 2
FEW_LOGINS = 25  # For the worker's own connections and for the first jobs.
ADVICE, WARNING = 'set the option REUSE_CONNECTIONS to "always"', "the roles, settings and locks of earlier jobs"

ENQUEUE = f"""
from shop.tasks import bridged, native
for _ in range({JOBS} // 4):
    bridged.delay(), bridged.delay(), native.enqueue("default"), native.enqueue("other")
"""


def manage(environment, *arguments):
    site = Project(
        Path(__file__).with_name("monitored_site"),
        {"DJANGO_SETTINGS_MODULE": "settings", **environment},
        programs_with(*PACKAGES),
    )
    return site.run("python", "-m", "django", *arguments)


@pytest.fixture(scope="module")
def template(django_db_setup, django_db_blocker):
    """The name of a database with a backlog."""
    with django_db_blocker.unblock(), new_database("backlog") as (name, server):
        environment = {**server, "DATABASE_NAME": name, "SETUP": ""}
        manage(environment, "migrate")
        manage(environment, "shell", "-c", ENQUEUE)
        yield name


def count_server_logins(name):
    wait_until(
        lambda: not run_sql("SELECT pid FROM pg_stat_activity WHERE datname = %s", [name]), "the sessions to end"
    )
    return run_sql("SELECT sessions FROM pg_stat_database WHERE datname = %s", [name])[0][0]


@pytest.mark.parametrize(
    ("setup", "logins_per_job", "inherited", "message"),
    [
        ("plain", 0, [], None),
        ("always", 0, [], None),
        ("session", 1, [], None),
        ("session always", 0, ["setting"], WARNING),
        ("transaction", 1, ["setting"], ADVICE),
        ("transaction always", 0, ["setting"], None),
        ("prometheus", 0, [], None),
        ("opentelemetry", 0, [], None),
        ("prometheus opentelemetry", 0, [], None),
        ("newrelic", 1, [], ADVICE),
        ("newrelic always", 0, [], None),
        ("elastic always", 0, [], None),
        ("elastic prometheus session", 1, [], None),
        ("elastic newrelic prometheus opentelemetry transaction always", 0, ["setting"], None),
        ("tenants", 0, [], None),
        ("tenants newrelic always", 0, [], None),
        ("tenants session", 1, [], None),
    ],
)
def test_logins_connections_and_isolation(template, setup, logins_per_job, inherited, message):
    words, pooler = setup.split(), None
    with new_database("reuse", template) as (name, server), ExitStack() as stack:
        for mode in {"session", "transaction"}.intersection(words):
            pooler = stack.enter_context(pooler_of_test_server(mode, is_secure=True))
            server = {f"PG{key.upper()}": value for key, value in pooler.conninfo.items()}

        log = manage(
            {**server, "DATABASE_NAME": name, "SETUP": setup}, "runworker", "--burst", f"--concurrency={SLOTS}"
        )

        logins = pooler.count_logins() if pooler else count_server_logins(name)
    reports = [json.loads(line) for line in re.findall(r"report (\{.*)", log)]
    assert len(reports) == JOBS and "Traceback" not in log, log
    assert 0 < logins - logins_per_job * JOBS <= FEW_LOGINS
    assert max(report["sockets"] for report in reports) <= 2 * SLOTS * ALIASES + 3  # The control loop has some too.
    assert sorted({name for report in reports for name in report["inherited"]}) == inherited
    for report in reports:
        labels = {"prometheus": f"prometheus {report['alias']}"}
        assert report["observers"] == [labels.get(name, name) for name in OBSERVERS if name in words]
    assert len(re.findall("'default' anew, because (?!.*an open transaction)", log)) == logins_per_job
    assert [text for text in (ADVICE, WARNING) if text in log] == ([message] if message else [])
