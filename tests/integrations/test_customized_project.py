"""
Every admin action and subcommand in a project with many customizations at once; see monitored_site/office/.

It has ATOMIC_REQUESTS, a pool of one connection, converted user keys, relations to jobs, a proxy of them, and a module
that configures logging.
"""

import shutil
from pathlib import Path

import pytest

from tests.support.projects.project import Project, new_database

pytestmark = [pytest.mark.system, pytest.mark.django_db]


def test_every_action_and_subcommand_works(tmp_path):
    directory = shutil.copytree(Path(__file__).with_name("monitored_site"), tmp_path / "site")
    with new_database("office") as (name, server):
        variables = {"DJANGO_SETTINGS_MODULE": "settings_office", "DATABASE_NAME": name, "SETUP": ""}
        site = Project(directory, server | variables)
        site.run("python", "-m", "django", "makemigrations", "office")
        site.run("python", "-m", "django", "migrate")

        assert "All steps passed." in site.run("python", "office_scenario.py")
