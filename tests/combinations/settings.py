"""The settings of the program and its workers: those of the suite, with tenants and Celery."""

import os

from tests.settings import *  # noqa: F403
from tests.settings import DATABASES

ALLOWED_HOSTS = ["testserver"]
DATABASES = {
    "default": {
        **DATABASES["default"],
        "ENGINE": "tests.combinations.tenant_backend",
        "NAME": os.environ["COMBINATIONS_DATABASE"],
    }
}
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")),
    "django_pgqueue",
    "django_pgqueue.contrib.celery",
    "tests.support.app",
    "tests.combinations",
]
LANGUAGE_CODE = "en-us"
PGQUEUE_CELERY_APP = "tests.combinations.tasks.celery_app"
# A job is retried in time only if its task's own backoff applies.
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "QUEUES": [], "OPTIONS": {"BACKOFF": "1h"}}}
if os.environ.get("REUSE_CONNECTIONS") == "persistent":
    DATABASES["default"]["ENGINE"] = "django.db.backends.postgresql"
    TASKS["default"]["OPTIONS"]["REUSE_CONNECTIONS"] = "persistent"
