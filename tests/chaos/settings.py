"""Settings for the chaos run. CHAOS_PORT points workers at the fault-injecting proxy."""

import os

from .kinds import LEASE_SECONDS

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "postgres",
        "HOST": "127.0.0.1",
        "PORT": os.environ["CHAOS_PORT"],
        "OPTIONS": {"connect_timeout": 5},
    }
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django_pgqueue", "tests.chaos", "tests.support.workers.liveness.WithoutRepair"]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"plain": {"format": "%(asctime)s %(levelname)s [%(process)d] %(message)s"}},
    "handlers": {
        "console": {"class": "logging.StreamHandler", "formatter": "plain"},
        "chat": {"class": "tests.chaos.handlers.Chat"},
    },
    "loggers": {"django_pgqueue": {"handlers": ["console", "chat"], "level": "INFO"}},
}
SECRET_KEY = "chaos"
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.PgQueueBackend",
        "QUEUES": [],
        "OPTIONS": {
            "LEASE_SECONDS": LEASE_SECONDS,
            # High enough that faults alone never fail a job. Pruning is off so that all rows can be counted.
            "MAX_ATTEMPTS": 1_000,
            "BACKOFF": 0.3,
            "RETENTION_SECONDS": None,
        },
    }
}
if reuse := os.environ.get("CHAOS_REUSE"):
    DATABASES["default"]["CONN_MAX_AGE"] = 600
    TASKS["default"]["OPTIONS"]["REUSE_CONNECTIONS"] = reuse
USE_TZ = True
