"""What a worker logs while it retries a database operation."""

import pytest
from django.db import ProgrammingError
from django.db.backends.signals import connection_created

from django_pgqueue.db.client import explanations, reconnect
from tests.support.helpers import receiving, run_sql

pytestmark = pytest.mark.django_db


@pytest.fixture
def missing_table():
    with pytest.raises(ProgrammingError) as raised:
        run_sql("SELECT FROM missing")
    return raised.value.__cause__


def test_a_missing_table_mentions_schemas_only_if_the_project_has_a_receiver(missing_table, monkeypatch):
    def receiver(**signal):
        pass

    monkeypatch.setattr(connection_created, "receivers", [])
    with receiving(connection_created, receiver):
        with_projects = explanations.describe(missing_table)
        receiver.__module__ = "django.contrib.postgres.signals"
        with_djangos = explanations.describe(missing_table)

    assert with_djangos.endswith("""(relation "missing" does not exist). Run 'manage.py migrate'.""")
    assert with_projects == with_djangos + explanations.SCHEMA_HINT


def test_a_worker_that_keeps_waiting_for_tables_repeats_the_remedy(missing_table, monkeypatch, caplog):
    monkeypatch.setattr(reconnect, "FIRST_WARNING_SECONDS", 0)
    stall = reconnect.Stall("start")

    stall.failed(missing_table)
    stall.failed(missing_table)

    assert "Run 'manage.py migrate'" in caplog.text
