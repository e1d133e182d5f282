"""A project with tenants, a history, a query cache, Sentry and Redis. PGHOST and PGPORT may name a PgBouncer."""

import os
from pathlib import Path

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport


class Kept(Transport):
    def capture_envelope(self, envelope):
        with Path("sentry").open("ab") as file:
            file.write(envelope.serialize() + b"\n")


sentry_sdk.init(
    dsn="https://key@sentry.invalid/1",
    integrations=[LoggingIntegration(event_level="ERROR")],
    traces_sample_rate=1.0,
    transport=Kept,
)
CACHALOT_QUERY_KEYGEN = "shop.cache_keys.for_query"
CACHALOT_DATABASES = ["default"]
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["REDIS_URL"]}}
DATABASES = {
    "default": {
        "ENGINE": "django_tenants.postgresql_backend",
        "NAME": os.environ["DATABASE_NAME"],
        "DISABLE_SERVER_SIDE_CURSORS": True,
    }
}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = [
    *("django_tenants", "customers", "django.contrib.contenttypes", "django.contrib.auth"),
    *("django_pgqueue", "pghistory", "pgtrigger", "cachalot"),
]
TENANT_APPS = ["shop"]
INSTALLED_APPS = [*SHARED_APPS, *TENANT_APPS]
SECRET_KEY = "crowded"
SILENCED_SYSTEM_CHECKS = [
    *("cachalot.W003", "cachalot.W005", "cachalot.W006"),  # it doesn't know django-tenants' engine
    "commands.E001",  # pgtrigger's autodetector doesn't reach django-tenants' migrate
]
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.PgQueueBackend",
        "OPTIONS": {"MIDDLEWARE": ["shop.history.HistoryMiddleware"]},
    }
}
TENANT_MODEL = "customers.Customer"
TENANT_DOMAIN_MODEL = "customers.Domain"
USE_TZ = True
