"""django-tenants from PyPI, with jobs in the public schema. The project is in tenant_site/."""

import json
import shutil

import pytest

from tests.support.documents import ROOT
from tests.support.packages import programs_with
from tests.support.projects import Project, new_database


@pytest.mark.package
@pytest.mark.django_db
@pytest.mark.parametrize("max_age", ["0", "600"])
def test_task_runs_in_tenant_schema_and_does_not_leak_it(max_age, tmp_path):
    site_directory = shutil.copytree(ROOT / "tests" / "integrations" / "tenant_site", tmp_path / "site")
    with new_database("tenants") as (name, server):
        variables = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "settings", "CONN_MAX_AGE": max_age}
        site = Project(site_directory, {**server, **variables}, programs_with("django-tenants==4.*"))
        site.run("python", "-m", "django", "makemigrations", "customers", "shop", "-v0")
        site.run("python", "-m", "django", "migrate_schemas", "-v0")
        seen = json.loads(site.run("python", "scenario.py").splitlines()[-1])

    # Every tenant sees all jobs.
    assert seen == {
        "blue": [["blue 1", "blue 2"], 8],
        "green": [["green 1", "green 2"], 8],
        "no tenant": ["public", "public"],
    }
