"""With django-cacheops or django-cachalot, a job never reads from the cache, and still fills it for the site."""

import pytest

from tests.benchmarks.redis_server import private_redis
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database

pytestmark = [pytest.mark.package, pytest.mark.django_db]

SETTINGS = """
SECRET_KEY = "unused"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "django_pgqueue", "shop", {app!r}]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.postgresql", "NAME": {database!r}}}}}
TASKS = {{"default": {{"BACKEND": "django_pgqueue.PgQueueBackend"}}}}
CACHEOPS_REDIS = {redis!r}
CACHES = {{"default": {{"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": {redis!r}}}}}
CACHEOPS = {{"*.*": {{"ops": "all", "timeout": 3600}}}}
"""
TASKS = """
from django.contrib.auth.models import User
from django.db import connection
from django_pgqueue import task

@task
def read(username):
    return User.objects.get(username=username).email

@task
async def aread(username):
    return (await User.objects.aget(username=username)).email

@task
def read_during_a_change(username):
    def change_after_reading(execute, sql, *arguments):
        result = execute(sql, *arguments)
        if user.email != "changed":
            user.email = "changed"
            user.save()
        return result

    [user] = User.objects.raw("SELECT * FROM auth_user WHERE username = %s", [username])
    with connection.execute_wrapper(change_after_reading):
        read.call(username)
"""
# A write that bypasses Django stands for the moment between a commit and its invalidation.
SITE = """
from django.contrib.auth.models import User
from django.db import connection
from subprocess import run
from shop.tasks import aread, read, read_during_a_change

def set_emails(email):
    connection.connection.execute("UPDATE auth_user SET email = %s", [email])

for name in ("sync", "async", "warmed"):
    User.objects.create(username=name, email="old")
read.call("sync"), read.call("async")
set_emails("new")
print("site:", read.call("sync"))

results = [read.enqueue("sync"), aread.enqueue("async"), read.enqueue("warmed")]
for result in results:
    result.refresh()
run(["python", "-m", "django", "runworker", "--burst"], check=True, capture_output=True)
for result in results:
    result.refresh()
print("jobs:", *(result.return_value for result in results))

set_emails("newest")
print("warmed:", read.call("warmed"))

read_during_a_change.enqueue("warmed")
run(["python", "-m", "django", "runworker", "--burst"], check=True, capture_output=True)
print("invalidated:", read.call("warmed"))
"""


@pytest.mark.parametrize("app", ["cacheops", "cachalot"])
def test_a_job_reads_current_rows_and_the_site_reads_current_jobs(tmp_path, app):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    with new_database("cached") as (database, server), private_redis(tmp_path) as port:
        settings = SETTINGS.format(app=app, database=database, redis=f"redis://127.0.0.1:{port}")
        (tmp_path / "settings.py").write_text(settings)
        environment = {**server, "DJANGO_SETTINGS_MODULE": "settings"}
        project = Project(tmp_path, environment, programs_with("django-cacheops", "django-cachalot", "redis"))
        project.run("python", "-m", "django", "migrate")

        printed = project.run("python", "-m", "django", "shell", "--verbosity", "0", "--command", SITE)

    assert printed.splitlines()[-4:] == ["site: old", "jobs: new new new", "warmed: new", "invalidated: changed"]
