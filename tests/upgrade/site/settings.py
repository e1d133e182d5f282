"""A project that gets a newer package while its worker runs: `tests/upgrade/test_upgrade.py`."""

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
