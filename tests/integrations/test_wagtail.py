"""Wagtail from PyPI with this backend. Only the app is added to the project in wagtail_site/."""

import json

import pytest

from tests.support.documents import ROOT
from tests.support.packages import programs_with
from tests.support.projects import Project, new_database

SITE = ROOT / "tests" / "integrations" / "wagtail_site"
STATUSES = """
import django; django.setup()
from django_pgqueue.models import Job
print(*sorted({f"{path} {status}" for path, status in Job.objects.values_list("task_path", "status")}), sep="\\n")
"""

pytestmark = [pytest.mark.package, pytest.mark.django_db]


def edit(settings, media, *workers):
    """Run scenario.py. Return the site's state after each step, and the final statuses of its jobs."""
    with new_database(settings) as (name, server):
        variables = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": settings, "MEDIA_ROOT": str(media)}
        site = Project(SITE, {**server, **variables}, programs_with("wagtail==8.1.*"))
        site.run("python", "-m", "django", "migrate", "-v0")
        seen = json.loads(site.run("python", "scenario.py", *workers).splitlines()[-1])
        return seen, site.run("python", "-c", STATUSES).splitlines() if workers else []


def test_results_match_immediate_backend(tmp_path):
    expected, _ = edit("settings_immediate", tmp_path / "immediate")

    seen, jobs = edit("settings_pgqueue", tmp_path / "pgqueue", "runworker --burst")

    assert seen == expected
    assert jobs == [
        "modelsearch.tasks.insert_or_update_object_task done",
        "wagtail.tasks.delete_file_from_storage_task done",
        "wagtail.tasks.update_reference_index_task done",
    ]
