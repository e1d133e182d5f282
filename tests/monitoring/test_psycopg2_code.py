"""Once psycopg 3 is installed, code that was written for psycopg2 gets its connections too."""

import sys
from types import ModuleType

import pytest
from django.core.management import call_command

from tests.support.features.monitoring import findings, register_fake_worker

pytestmark = pytest.mark.django_db(transaction=True)


def test_an_import_of_psycopg2_is_a_notice_and_doctor_passes(monkeypatch, capsys):
    register_fake_worker("worker")
    monkeypatch.setitem(sys.modules, "psycopg2", ModuleType("psycopg2"))

    call_command("pgqueue", "doctor")

    assert "imports psycopg2" in capsys.readouterr().out


def test_psycopg2_is_not_mentioned_if_nothing_has_imported_it(monkeypatch):
    monkeypatch.delitem(sys.modules, "psycopg2", raising=False)

    assert "psycopg2" not in findings()
