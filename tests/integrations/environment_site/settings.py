"""A project that changes at startup everything that a task can observe."""

import os

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["DATABASE_NAME"],
        "OPTIONS": {"options": "-c search_path=public,pg_temp"},
    }
}
CACHES = {"default": {"BACKEND": "probe.caches.Counted"}}
FORCE_SCRIPT_NAME = "/shop"
INSTALLED_APPS = ["django_pgqueue", "probe"]
LOGGING = {
    "version": 1,
    "handlers": {"quiet": {"class": "logging.NullHandler"}},
    "loggers": {"probe": {"handlers": ["quiet"], "level": "DEBUG"}},
}
SECRET_KEY = "environment"
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}}
USE_TZ = True
