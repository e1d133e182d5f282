"""With each package that gives tenants a schema, a real worker runs a job where it was enqueued."""

import json

import pytest
from django.db import connection

from django_pgqueue.models import Job
from tests.support.helpers import run_sql
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, server_environment
from tests.support.projects.tenant_packages import SETUPS, tenant_schemas
from tests.support.repository.documents import ROOT

pytestmark = [pytest.mark.package, pytest.mark.django_db(transaction=True)]

APP = "tests.integrations.tenant_jobs"
WITH_SCHEMAS = [name for name in SETUPS if "rls" not in name]


@pytest.fixture
def site(request, tmp_path):
    requirements, settings = SETUPS[request.param]
    settings = f"from tests.settings import *\n{settings}INSTALLED_APPS += [{APP!r}]"
    (tmp_path / "project_settings.py").write_text(settings)
    environment = {"DJANGO_SETTINGS_MODULE": "project_settings", "PYTHONPATH": str(ROOT), **server_environment()}
    environment |= {"DATABASE_URL": "postgres:///unused", "TEST_DATABASE": connection.settings_dict["NAME"]}
    with tenant_schemas():
        yield Project(tmp_path, environment, programs_with(*requirements.split(), "django-environ", "kombu"))


def call(site, function):
    code = f"import django; django.setup(); from {APP} import web; web.{function}()"
    return json.loads(site.run("python", "-c", code).splitlines()[-1])


@pytest.mark.parametrize("site", WITH_SCHEMAS, indirect=True)
def test_jobs_their_receivers_retries_and_copies_stay_in_their_schema(site):
    worker = ("python", "-m", "django", "runworker", "--burst", "--concurrency", "2", "--skip-checks")

    errors = call(site, "enqueue")
    site.run(*worker)
    Job.objects.filter(task_path__endswith="retried").run_again()
    site.run(*worker)

    kinds = sorted(["plain", "started", "finished", "atomic", "async", "follow-up", "retry", "retry"])
    for name in ("public", "blue", "green"):
        assert sorted(run_sql(f"SELECT note FROM {name}.app_mark")) == [(f"{name} {kind}",) for kind in kinds]
    failed = Job.objects.exclude(status="done").get()
    assert (failed.args, failed.status) == (["gone"], "failed")
    assert failed.failed_attempts.get().error_class.endswith("UnknownSchema")
    assert ["belongs to the schema 'blue'" in error for error in errors] == [True] * 3


@pytest.mark.parametrize("site", ["django-tenants", "django-pgschemas, set once"], indirect=True)
def test_one_query_gives_a_job_the_object_of_its_tenant(site):
    assert call(site, "measure") == ["Customer", 1]


@pytest.mark.parametrize("site", WITH_SCHEMAS, indirect=True)
def test_the_package_sets_the_path_again_after_a_rollback_of_ours(site):
    """This fails if a release renames the private attribute that `db.tenants` resets."""
    assert call(site, "roll_back") == "green"
