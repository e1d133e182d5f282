"""The table of revocations follows the routers and the job table."""

from importlib import import_module
from types import SimpleNamespace

import pytest
from django.db import connection
from django.db.migrations.executor import MigrationExecutor

from django_pgqueue.contrib.celery.checks import check_settings
from django_pgqueue.migrations._repair import repair
from tests.support.database.catalog import catalog, definitions
from tests.support.helpers import run_sql

pytestmark = [pytest.mark.system, pytest.mark.django_db]

APP = "django_pgqueue_celery"
TABLE = f"{APP}_revocation"


def exclude(settings, excluded):
    settings.DATABASE_ROUTERS = [SimpleNamespace(allow_migrate=lambda db, app_label, **hints: app_label != excluded)]


def apply():
    migration = import_module("django_pgqueue.contrib.celery.migrations.0001_initial").Migration("0001_initial", APP)
    state = MigrationExecutor(connection).loader.project_state(migration.dependencies)
    with connection.schema_editor() as editor:
        migration.apply(state, editor)


def test_table_is_created_beside_the_job_table():
    before = definitions(connection)
    run_sql(f"DROP TABLE {TABLE}; CREATE SCHEMA front; SET LOCAL search_path = front, public")

    apply()

    assert (definitions(connection).keys(), catalog(connection, "front")) == (before.keys(), {})


def test_migration_succeeds_on_a_database_without_jobs(settings):
    exclude(settings, "django_pgqueue")
    run_sql("CREATE SCHEMA front; SET LOCAL search_path = front")

    apply()

    assert TABLE in catalog(connection, "front")
    assert check_settings() == []


def test_router_that_excludes_the_table_from_the_jobs_database_is_reported(settings):
    exclude(settings, APP)

    assert [message.id for message in check_settings()] == [f"{APP}.E005"]


@pytest.mark.django_db(transaction=True)
def test_missing_index_is_rebuilt():
    before = definitions(connection)
    run_sql(f"DROP INDEX {next(name for name in before if name.startswith(TABLE) and name.endswith('_like'))}")

    repair("default", verbosity=0)

    assert definitions(connection) == before
