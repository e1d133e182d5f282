"""A project with tenant-schemas-celery, django-celery-beat, celery-singleton and django-celery-email."""

import os

DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": os.environ["DATABASE_NAME"]}}
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
SHARED_APPS = [
    *("django_tenants", "customers", "django.contrib.contenttypes", "django_celery_beat", "djcelery_email"),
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

ADMINS = [("Operator", "ops@example.com")]
CELERY_EMAIL_BACKEND = "shop.mail.Unavailable"
CELERY_EMAIL_TASK_CONFIG = {"default_retry_delay": 0}
EMAIL_BACKEND = "djcelery_email.backends.CeleryEmailBackend"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"mail": {"class": "django.utils.log.AdminEmailHandler", "level": "ERROR"}},
    "root": {"handlers": ["mail"]},
}
