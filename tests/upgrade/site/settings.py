"""A project that is run with a released package and then with the current one."""

import os

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["DATABASE_NAME"],
        "HOST": os.environ["PGHOST"],
        "PORT": os.environ.get("PGPORT", ""),
        "USER": os.environ["PGUSER"],
    }
}
INSTALLED_APPS = ["django_pgqueue", "parcels"]
SECRET_KEY = "parcels"
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.PgQueueBackend",
        "OPTIONS": {"LEASE_SECONDS": 6, "POLL_SECONDS": 1, "BACKOFF": 0},
    }
}
USE_TZ = True
if "BROKER_URL" in os.environ:
    TASKS["default"]["OPTIONS"]["BROKER_URL"] = os.environ["BROKER_URL"]
    TASKS["default"]["QUEUES"] = ["default", "messages"]
