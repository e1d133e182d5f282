"""A project with the Celery bridge, the email app and a data migration moves its jobs to a separate database."""

import re

import pytest

from tests.support.repository.documents import Procedure

from .shop import BRIDGE_FILES, BURST, CELERY_FILES, EACH_JOB_ONCE, MAIL_FILES, QUEUE_OBJECTS

pytestmark = [pytest.mark.system, pytest.mark.extended, pytest.mark.linux]

SEPARATE = """
DATABASES["jobs"] = {**DATABASES["default"], "NAME": %r}
TASKS["default"]["OPTIONS"]["DATABASE"] = "jobs"
"""
ADMIN_FILES = {
    "mysite/settings.py": """
INSTALLED_APPS += ["django.contrib.auth", "django.contrib.admin"]
ROOT_URLCONF = "mysite.urls"
SILENCED_SYSTEM_CHECKS = [f"admin.E{number}" for number in range(400, 411)] + ["admin.W411"]
STATIC_URL = "/static/"
ALLOWED_HOSTS = ["testserver"]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
""",
    "mysite/urls.py": """
from django.contrib import admin
from django.urls import path

urlpatterns = [path("admin/", admin.site.urls)]
""",
}
ENQUEUE_AND_OPEN_THE_ADMIN = """
import html
from django.contrib.auth.models import User
from django.test import RequestFactory
from django.urls import resolve

try:
    work.enqueue("too early")
except Exception as error:
    print(error, *getattr(error, "__notes__", ()))
request = RequestFactory().get("/admin/django_pgqueue/job/")
request.user = User(is_staff=True, is_superuser=True)
response = resolve(request.path).func(request)
print(html.unescape((response.render() if hasattr(response, "render") else response).content.decode()))
"""
MORE_TO_MOVE = """
from django_pgqueue.models import Schedule

legacy.delay("celery")
mail("mail")
once("charge", shop.note, "effect")
Schedule.for_task(work, "stored", "@yearly", args=["stored"]).save()
Schedule.objects.get(name="yearly").switch(on=False)
"""
LAST_BUT_ONE = "SELECT name FROM django_migrations WHERE app = 'django_pgqueue' ORDER BY name DESC OFFSET 1 LIMIT 1"


@pytest.fixture
def jobs(shop, empty_database):
    """The name of the empty database that the shop is about to use for jobs."""
    shop.write(CELERY_FILES, BRIDGE_FILES, MAIL_FILES)
    shop.sql("INSERT INTO shop_product (price) VALUES (1999)")
    return empty_database["PGDATABASE"]


def test_jobs_schedules_and_effects_survive_the_move_and_an_upgrade(shop, jobs):
    shop.type(BURST)
    shop.leave_jobs()
    shop.shell(MORE_TO_MOVE)
    steps = Procedure("reference/settings.md", "Using a separate database")

    shop.configure(SEPARATE % jobs)
    migrate = steps.code("manage.py migrate")
    shop.type(migrate)
    shop.type(steps.code("pg_dump").replace("mysite_jobs", jobs).replace("mysite", shop.variables["PGDATABASE"]))
    [(earlier,)] = shop.sql(LAST_BUT_ONE, jobs)
    shop.type(f"manage.py migrate django_pgqueue {earlier} --database jobs")
    flags = Procedure("operations/deployment.md", "Deploy new code").code("--database jobs")
    wait_for_migrations = f"manage.py migrate django_pgqueue {flags}"
    status_before_upgrade, _ = shop.attempt(wait_for_migrations)
    upgrade = Procedure("operations/upgrading.md", "Upgrading")
    shop.type(upgrade.code("manage.py migrate"))
    upgrade.says("settings.md#using-a-separate-database")
    shop.type(f"{migrate}\n{wait_for_migrations}")
    shop.resume_jobs()
    shop.shell("once('charge', shop.note, 'effect'); work.enqueue('new')")
    shop.type(BURST)
    shop.make_due("stored", jobs)
    shop.type(BURST)

    assert shop.sql("SELECT price FROM shop_product") == [(1999,)]
    assert status_before_upgrade == 1
    assert shop.events() == {**EACH_JOB_ONCE, "celery": 1, "mail": 1, "effect": 1, "new": 1, "stored": 1}
    assert shop.sql("SELECT name FROM django_pgqueue_schedule WHERE NOT is_enabled", jobs) == [("yearly",)]


def test_uninstalling_leaves_nothing_in_either_database(shop, jobs):
    shop.configure(SEPARATE % jobs)
    shop.type(Procedure("reference/settings.md", "Using a separate database").code("manage.py migrate"))
    shop.shell("work.enqueue('pending'); legacy.delay('celery'); mail('mail')")
    steps = Procedure("operations/upgrading.md", "Uninstall")

    flag = steps.code("--database")
    command = steps.code("zero").strip()
    shop.type(f"{command}\n{command} {flag}")

    assert (shop.sql(QUEUE_OBJECTS), shop.sql(QUEUE_OBJECTS, jobs)) == ([], [])
    assert shop.sql("SELECT price FROM shop_product") == [(1999,)]


def test_every_message_about_the_missing_tables_has_a_remedy_that_works_as_printed(shop, jobs):
    shop.configure(SEPARATE % jobs)
    shop.write(ADMIN_FILES)
    shop.type("manage.py migrate")
    commands = ("pgqueue doctor", "pgqueue doctor --tasks", "pgqueue list", "pgqueue_health")
    outputs = [shop.attempt(f"manage.py {command}")[1] for command in commands]
    outputs += shop.shell(ENQUEUE_AND_OPEN_THE_ADMIN).split("<!DOCTYPE", 1)

    remedies = [re.search(r"Run ['“]?([^'”\n]*migrate[^'”\n]*)", output) for output in outputs]
    assert len(remedies) == 6 and all(remedies), outputs
    [remedy] = {each[1] for each in remedies}
    shop.run("sh", "-c", remedy)
    shop.shell("legacy.delay('celery'); mail('mail')")
    shop.type(BURST)

    assert shop.events() == {"celery": 1, "mail": 1}
    assert shop.sql("SELECT price FROM shop_product") == [(1999,)]
