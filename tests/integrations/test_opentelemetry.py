"""The manual's setup of OpenTelemetry traces a request and its job, and leaves preloading on."""

import json
import re

import pytest

from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import DOCS, blocks

pytestmark = [pytest.mark.system, pytest.mark.django_db]

FILES = {
    "settings.py": """
import os
ALLOWED_HOSTS, ROOT_URLCONF, SECRET_KEY = ["*"], "urls", "traces"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
INSTALLED_APPS = ["django_pgqueue", "shop"]
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}}
""",
    "manage.py": "from django.core.management import execute_from_command_line\nexecute_from_command_line()",
    "urls.py": """
from django.http import HttpResponse
from django.urls import path
from opentelemetry import trace
from shop.tasks import pack

def order(request):
    with trace.get_tracer("shop").start_as_current_span("request"):
        return HttpResponse(pack.enqueue().id)

urlpatterns = [path("", order)]
""",
    "wsgi.py": """
from django.core.wsgi import get_wsgi_application
from django.test import Client
from shop.tracing import start_tracing

start_tracing()
application = get_wsgi_application()
assert Client().get("/").status_code == 200
""",
    "shop/__init__.py": "",
    "shop/apps.py": """
from django.apps import AppConfig

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        from . import tracing
""",
    "shop/tasks.py": "from django_pgqueue import task\n@task\ndef pack(): pass",
}


@pytest.mark.parametrize(
    "flags", ["", *(pytest.param(each, marks=pytest.mark.linux) for each in ("--preload", "--preload all"))]
)
def test_a_request_and_its_job_are_in_one_trace(tmp_path, flags):
    example = {each.file_name: each.text for each in blocks(DOCS / "operations/monitoring.md", "python")}
    (tmp_path / "shop").mkdir()
    for name, text in (FILES | {"shop/tracing.py": example["shop/tracing.py"]}).items():
        (tmp_path / name).write_text(text)

    with new_database("traces") as (name, server):
        project = Project(tmp_path, {**server, "DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "settings"})
        project.run("python", "manage.py", "migrate")
        output = project.run("python", "wsgi.py")
        output += project.run("python", "manage.py", "runworker", "--burst", *flags.split())

    spans = [json.loads(text) for text in re.findall(r"^\{$.*?^\}$", output, re.M | re.S)]
    assert sorted(span["name"] for span in spans) == ["enqueue shop.tasks.pack", "request", "run shop.tasks.pack"]
    assert len({span["context"]["trace_id"] for span in spans}) == 1
    assert "WARNING" not in output and ("has imported the project" in output) == bool(flags)
