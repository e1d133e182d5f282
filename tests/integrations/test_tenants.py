"""django-tenants from PyPI, with jobs in the public schema. The project is in tenant_site/."""

import json
import shutil

import pytest

from tests.support.documents import DOCS, ROOT, blocks
from tests.support.packages import programs_with
from tests.support.projects import Project, new_database


@pytest.mark.package
@pytest.mark.django_db
@pytest.mark.parametrize("max_age", ["0", "600"])
def test_task_runs_in_tenant_schema_and_does_not_leak_it(max_age, tmp_path):
    site_directory = shutil.copytree(ROOT / "tests" / "integrations" / "tenant_site", tmp_path / "site")
    [middleware] = [each for each in blocks(DOCS / "howto/middleware.md") if each.file_name == "shop/tenants.py"]
    (site_directory / middleware.file_name).write_text(middleware.text)
    with new_database("tenants") as (name, server):
        variables = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "settings", "CONN_MAX_AGE": max_age}
        site = Project(site_directory, {**server, **variables}, programs_with("django-tenants==4.*"))
        site.run("python", "-m", "django", "makemigrations", "customers", "shop", "-v0")
        site.run("python", "-m", "django", "migrate_schemas", "-v0")
        seen = json.loads(site.run("python", "scenario.py").splitlines()[-1])

    kinds = ["async", "async follow-up", "atomic", "bulk", "sync"]
    # Every tenant sees all jobs.
    assert seen == {
        "blue": [[f"blue {kind}" for kind in kinds], 14],
        "green": [[f"green {kind}" for kind in kinds], 14],
        "no tenant": ["public", "public"],
    }
