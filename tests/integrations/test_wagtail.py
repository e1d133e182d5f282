"""Wagtail from PyPI with this backend. Only the app is added to the project in wagtail_site/."""

import json

import pytest

from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import ROOT

SITE = ROOT / "tests" / "integrations" / "wagtail_site"
STATUSES = """
import django; django.setup()
from django_pgqueue.models import Job
print(*sorted({f"{path} {status}" for path, status in Job.objects.values_list("task_path", "status")}), sep="\\n")
"""

pytestmark = [pytest.mark.package, pytest.mark.django_db]


def site_with(settings, database, folder):
    name, server = database
    variables = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": settings, "MEDIA_ROOT": str(folder / settings)}
    return Project(SITE, {**server, **variables}, programs_with("wagtail"))


def edit(site, *workers):
    """Run scenario.py, and return the site's state after each step."""
    return json.loads(site.run("python", "scenario.py", *workers).splitlines()[-1])


def test_results_match_immediate_backend(tmp_path):
    with new_database("wagtail") as database:
        site = site_with("settings_pgqueue", database, tmp_path)
        site.run("python", "-m", "django", "migrate", "-v0")
        with new_database("immediate", template=database[0]) as copy:
            expected = edit(site_with("settings_immediate", copy, tmp_path))

        seen = edit(site, "runworker --burst")
        jobs = site.run("python", "-c", STATUSES).splitlines()

    assert seen == expected
    assert jobs == [
        "modelsearch.tasks.insert_or_update_object_task done",
        "wagtail.tasks.delete_file_from_storage_task done",
        "wagtail.tasks.update_reference_index_task done",
    ]
