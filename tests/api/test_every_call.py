"""
Every public call works in every documented setting, and leaves its caller's transaction and session as they were.

The calls and their results are in `tests/support/calls/entries.py`.
"""

import inspect
import json

import pytest
from django.apps import apps
from django.db import connection

import django_pgqueue
from django_pgqueue import JobResult, Quota, Task, overrides
from tests.support.calls.callers import CALLERS, find_faults
from tests.support.calls.entries import CALLS, FAST_GROUPS, GROUPS, WITHOUT_A_DATABASE
from tests.support.calls.rows import Rows
from tests.support.commands import subcommand_parsers
from tests.support.documents import ROOT
from tests.support.helpers import backend, run_sql
from tests.support.packages import programs_with
from tests.support.pooler import pgbouncer
from tests.support.projects import Project, server_environment


def system_except(fast, names):
    return [name if name in fast else pytest.param(name, marks=pytest.mark.system) for name in names]


def public_calls():
    models = list(apps.get_app_config("django_pgqueue").get_models())
    managers = [manager for model in models for manager in model._meta.managers]
    classes = {Task, JobResult, Quota, *models, *map(type, managers), *(type(each.all()) for each in managers)}
    for owner in {base for each in classes for base in each.__mro__ if base.__module__.startswith("django_pgqueue.")}:
        for name in vars(owner):
            if not name.startswith("_") and inspect.isroutine(getattr(owner, name)) and is_ours(getattr(owner, name)):
                yield f"{owner.__name__}.{name}"
    for module in (django_pgqueue, overrides):
        yield from (name for name in module.__all__ if inspect.isfunction(getattr(module, name)))
    yield from (f"pgqueue {name}" for name in subcommand_parsers())


def is_ours(method):
    """Django adds methods to a model, such as ``get_status_display()``."""
    return getattr(method, "__module__", "").startswith("django_pgqueue.")


def test_every_public_call_has_an_entry():
    listed = {call.name for call in CALLS} | WITHOUT_A_DATABASE

    assert {*public_calls(), "Task.get_result", "Task.aget_result", "find_problems"} == listed
    assert len({*map(str, CALLS)}) == len(CALLS)


def assert_none(faults):
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


def check(settings, caller, calls, alias):
    settings.TASKS = {**settings.TASKS, "default": backend(DATABASE=alias, BROKER_URL="memory://")}
    assert_none(find_faults(calls, caller, Rows(alias)))


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("group", system_except(FAST_GROUPS, GROUPS))
@pytest.mark.parametrize("caller", CALLERS)
def test_calls_work_for_each_kind_of_caller(settings, caller, group):
    check(settings, caller, GROUPS[group], "default")


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("group", system_except(FAST_GROUPS, GROUPS))
@pytest.mark.parametrize("caller", system_except(["transaction"], CALLERS))
def test_calls_work_in_a_separate_database(settings, caller, group):
    check(settings, caller, GROUPS[group], "other")


def check_in_project(folder, settings, callers, *programs, **variables):
    (folder / "project_settings.py").write_text(f"from tests.settings import *\n{settings}")
    environment = {"DJANGO_SETTINGS_MODULE": "project_settings", "PYTHONPATH": str(ROOT), **variables}
    output = Project(folder, environment, *programs).run("python", "-m", "tests.support.calls", *callers)
    assert_none(json.loads(output.splitlines()[-1]))


def test_calls_find_nothing_or_name_what_they_need_on_sqlite(tmp_path):
    settings = 'TASKS["default"] = TASKS["immediate"]'
    callers = [name for name, caller in CALLERS.items() if not caller.is_task]

    check_in_project(tmp_path, settings, callers, DATABASE_URL="sqlite://:memory:", TEST_DATABASE=":memory:")


ON_POSTGRESQL = 'TASKS["default"].update(QUEUES=[], OPTIONS={"BROKER_URL": "memory://"})\n'
BEHIND_POOLER = 'DATABASES["default"]["DISABLE_SERVER_SIDE_CURSORS"] = True\n'


@pytest.mark.pgbouncer
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("mode", "caller"), [("session", "autocommit"), *(("transaction", each) for each in CALLERS)])
def test_calls_work_through_pgbouncer(tmp_path, mode, caller):
    settings = ON_POSTGRESQL + (BEHIND_POOLER if mode == "transaction" else "")

    with pgbouncer(mode) as url:
        database = {"DATABASE_URL": url, "TEST_DATABASE": connection.settings_dict["NAME"]}
        check_in_project(tmp_path, settings, [caller], **database)


WITH_TENANTS = """
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "django_pgqueue"]
SHARED_APPS += ["tests.integrations.tenant_site.customers"]
TENANT_APPS = ["tests.support.app"]
INSTALLED_APPS = [*SHARED_APPS, *TENANT_APPS]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
"""


@pytest.fixture
def tenant_schemas(transactional_db):
    for name in ("blue", "green"):
        run_sql(f"CREATE SCHEMA {name}; CREATE TABLE {name}.app_mark (LIKE app_mark INCLUDING ALL)")
        run_sql(f"CREATE TABLE {name}.django_migrations AS TABLE django_migrations")  # as migrate_schemas records them
    yield
    run_sql("DROP SCHEMA blue, green CASCADE")


@pytest.mark.package
@pytest.mark.parametrize(
    ("requirements", "limits_set_calls"),
    [
        ("django-tenants==4.*", False),
        ("django-tenants==4.*", True),
        # This version doesn't set the path again after a rollback.
        ("django-tenants==3.13.0 django==5.2.* django-tasks", True),
    ],
)
@pytest.mark.parametrize("caller", CALLERS)
def test_calls_work_in_a_tenants_schema(tmp_path, tenant_schemas, requirements, limits_set_calls, caller):
    settings = f"{ON_POSTGRESQL}{WITH_TENANTS}TENANT_LIMIT_SET_CALLS = {limits_set_calls}"
    programs = programs_with(*requirements.split(), "django-environ", "kombu")
    database = {"DATABASE_URL": "postgres:///unused", "TEST_DATABASE": connection.settings_dict["NAME"]}

    check_in_project(tmp_path, settings, [caller], programs, **database, **server_environment())
