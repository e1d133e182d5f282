"""Databases for the `Shop`. Their owner is an ordinary role, as on a managed server."""

from contextlib import ExitStack, contextmanager

import pytest
from django.db import connections

from tests.support.helpers import second_connection, sql
from tests.support.projects.project import new_database, server_environment

from .shop import BRIDGE_FILES, CELERY_FILES, FILES, MAIL_FILES, QUEUE_FILES, Shop


@contextmanager
def ordinary_role(suffix):
    name = f"{connections['default'].settings_dict['NAME']}_{suffix}"
    with second_connection() as connection:
        sql(connection, f"DROP ROLE IF EXISTS {name}")
        sql(connection, f"CREATE ROLE {name} LOGIN PASSWORD '{server_environment().get('PGPASSWORD', '')}'")
        try:
            yield name
        finally:
            sql(connection, f"DROP ROLE {name}")


@contextmanager
def database_of(owner, suffix, template="template1"):
    """Yield the variables with which *owner* connects to a new database."""
    with new_database(suffix, template, f"OWNER {owner}") as (name, server):
        yield {**server, "PGUSER": owner, "PGDATABASE": name}


@contextmanager
def unblocked(blocker, manager):
    """Enter and exit *manager* with access to the database, which a session's fixtures lack."""
    with ExitStack() as stack:
        with blocker.unblock():
            value = stack.enter_context(manager)
        try:
            yield value
        finally:
            with blocker.unblock():
                stack.close()


@pytest.fixture(scope="session")
def owner(django_db_setup, django_db_blocker):
    with unblocked(django_db_blocker, ordinary_role("owner")) as name:
        yield name


@pytest.fixture(scope="session")
def migrated(owner, django_db_blocker, tmp_path_factory):
    """The name of a database with the tables of the shop, the queue and its optional apps, which tests copy."""
    with unblocked(django_db_blocker, database_of(owner, "migrated")) as variables:
        shop = Shop(tmp_path_factory.mktemp("migrated"), variables)
        shop.write(FILES, QUEUE_FILES, CELERY_FILES, BRIDGE_FILES, MAIL_FILES)
        shop.type("manage.py migrate")
        yield variables["PGDATABASE"]


@pytest.fixture
def app_role(db):
    """A role without privileges. Request it before any database in which it gets some."""
    with ordinary_role("app") as name:
        yield name


@pytest.fixture
def empty_database(db, owner):
    with database_of(owner, "empty") as variables:
        yield variables


@pytest.fixture
def migrated_database(db, owner, migrated):
    with database_of(owner, "copy", migrated) as variables:
        yield variables


@pytest.fixture
def shop(tmp_path, migrated_database):
    """A shop that has the queue installed."""
    project = Shop(tmp_path, migrated_database)
    project.write(FILES, QUEUE_FILES)
    return project
