"""A project with native and Celery tasks. The words in SETUP select its database backend, monitoring and options."""

import os

import monitoring

SETUP = os.environ["SETUP"].split()

_engine = "django.db.backends.postgresql"
if "prometheus" in SETUP:
    _engine = "django_prometheus.db.backends.postgresql"
if "tenants" in SETUP:
    _engine = "django_tenants.postgresql_backend"
# Both aliases have the same parameters, so only a query's label tells them apart.
DATABASES = {alias: {"ENGINE": _engine, "NAME": os.environ["DATABASE_NAME"]} for alias in ("default", "other")}
INSTALLED_APPS = ["django.contrib.contenttypes", "django_pgqueue", "django_pgqueue.contrib.celery", "shop"]
PGQUEUE_CELERY_APP = "shop.tasks.app"
SECRET_KEY = "monitored"
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.PgQueueBackend",
        "OPTIONS": {"REUSE_CONNECTIONS": "always" if "always" in SETUP else True},
    }
}

monitoring.install(SETUP)
