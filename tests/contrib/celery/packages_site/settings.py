"""A project with tenant-schemas-celery, django-celery-beat and celery-singleton."""

import os

DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": os.environ["DATABASE_NAME"]}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = [
    *("django_tenants", "customers", "django.contrib.contenttypes", "django_celery_beat"),
    *("django_pgqueue", "django_pgqueue.contrib.celery"),
]
TENANT_APPS = ["shop"]
INSTALLED_APPS = [*SHARED_APPS, *TENANT_APPS]
ROOT_URLCONF = "shop.views"
SECRET_KEY = "packages"
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "QUEUES": []}}
TENANT_MODEL = "customers.Customer"
TENANT_DOMAIN_MODEL = "customers.Domain"
TIME_ZONE = "UTC"

CELERY_BROKER_URL = "pgqueue://"
CELERY_BEAT_SCHEDULE = {name: {"task": "record", "schedule": 1, "args": [name]} for name in ("enabled", "disabled")}
CELERY_SINGLETON_BACKEND_URL = os.environ["REDIS_URL"]
CELERY_TASK_ROUTES = {"mail.*": {"queue": "email"}}
PGQUEUE_CELERY_APP = "shop.tasks.app"
