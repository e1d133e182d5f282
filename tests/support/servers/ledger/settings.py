"""A project whose workers connect over TCP; see `tests.support.servers.hosts`. libpq's variables select the server."""

import json
import os

SECRET_KEY = "unused"
INSTALLED_APPS = ["books", "django_pgqueue", "django_pgqueue.contrib.celery"]
DATABASES = {
    alias: {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": name,
        "OPTIONS": json.loads(os.environ.get("DATABASE_OPTIONS", "{}")),
    }
    for alias, name in {"default": "postgres", "other": "other"}.items()
}
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.PgQueueBackend",
        "QUEUES": [],
        "OPTIONS": {"LEASE_SECONDS": int(os.environ.get("LEASE_SECONDS", 60))},
    }
}
PGQUEUE_CELERY_APP = "books.tasks.app"
