"""A web process keeps the functions of Django, asgiref, psycopg and Python, as docs/topics/stability.md promises."""

import json
import subprocess
import sys

import pytest
from django.db import connection

pytestmark = [pytest.mark.system, pytest.mark.django_db(transaction=True)]

TASKS = """
from django_pgqueue import task

@task
def greet():
    pass
"""
URLS = """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
"""
SERVE = """
import json, sys
from django.conf import settings
from django.core.wsgi import get_wsgi_application

settings.configure(**json.load(sys.stdin))
get_wsgi_application()

from django.contrib import admin
from django.contrib.auth.models import User
from django.test import Client
from website.tasks import greet

result = greet.enqueue()
result.refresh()
client = Client()
client.force_login(User.objects.create_superuser("ada"))
lists = [f"{model._meta.model_name}/" for model in admin.site._registry if model._meta.app_label == "django_pgqueue"]
for page in ["", f"job/{result.id}/change/", *lists]:
    assert client.get(f"/admin/django_pgqueue/{page}").status_code == 200, page
assert result.cancel()
"""
# This looks for our code instead of comparing two snapshots, so it also covers modules that are imported late.
REPORT = """
from functools import partial, partialmethod
from types import FunctionType, MethodType
from django.apps import apps
from django.db import connections

def is_ours(value):
    kind = type(value)  # isinstance() would evaluate lazy objects.
    if kind in (staticmethod, classmethod, MethodType):
        return is_ours(value.__func__)
    if kind in (partial, partialmethod):
        return is_ours(value.func)
    if kind is property:
        return is_ours(value.fget)
    if kind is FunctionType:  # wraps() changes __module__, but not the globals.
        return value.__globals__.get("__name__", "").startswith("django_pgqueue")
    return str((value if issubclass(kind, type) else kind).__module__).startswith("django_pgqueue")

exempt = ("django_pgqueue", "website", "__main__", "__mp_main__")
modules = [module for name, module in list(sys.modules.items()) if module and not name.startswith(exempt)]
classes = [value for module in modules for value in vars(module).values() if issubclass(type(value), type)]
owners = [(each.__name__, each) for each in modules + classes]
owners += [(type(each).__name__, each) for each in [*apps.get_app_configs(), *connections.all(), admin.site]]
print(json.dumps([f"{name}.{key}" for name, owner in owners for key, value in vars(owner).items() if is_ours(value)]))
"""


def replaced_names(folder, *, extra_apps=(), then=""):
    """Serve requests in a new process, run the code *then*, and return the foreign attributes that hold our code."""
    (folder / "website").mkdir()
    for name, text in {"__init__": "", "tasks": TASKS, "urls": URLS}.items():
        (folder / "website" / f"{name}.py").write_text(text)

    run = subprocess.run(
        [sys.executable, "-c", SERVE + then + REPORT],
        input=json.dumps(project_settings(extra_apps)),
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert run.returncode == 0, run.stderr
    return set(json.loads(run.stdout))


def project_settings(extra_apps):
    contrib = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages")]
    return {
        "INSTALLED_APPS": [*contrib, "django_pgqueue", *extra_apps, "website"],
        "DATABASES": {"default": connection.settings_dict},
        "TASKS": {"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}},
        "MIDDLEWARE": [
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "django.contrib.messages.middleware.MessageMiddleware",
        ],
        "TEMPLATES": [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}],
        "SESSION_ENGINE": "django.contrib.sessions.backends.signed_cookies",
        "ROOT_URLCONF": "website.urls",
        "STATIC_URL": "/static/",
        "ALLOWED_HOSTS": ["testserver"],
        "SECRET_KEY": "unused",
    }


def test_startup_enqueuing_and_the_admin_leave_nothing_replaced(tmp_path):
    assert replaced_names(tmp_path) == set()


def test_the_bridge_wraps_only_four_methods_of_celery(tmp_path):
    replaced = replaced_names(tmp_path, extra_apps=["django_pgqueue.contrib.celery"])

    assert replaced == {"AsyncResult.get", "AsyncResult.wait", "ResultSet.join_native", "Backend.store_result"}


def test_the_patches_of_a_worker_would_be_found(tmp_path):
    install = "from django_pgqueue.execution.connections import session_pool; session_pool.install()"

    assert replaced_names(tmp_path, then=install) >= {"DatabaseWrapper.Database", "DatabaseWrapper._close"}
