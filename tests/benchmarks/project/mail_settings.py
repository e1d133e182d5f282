"""The settings of the benchmark `mail`. Some of the peers don't support MAILERS."""

import os

from psycopg.conninfo import conninfo_to_dict

SYSTEMS = {
    "django_pgqueue": (["django_pgqueue", "django_pgqueue.contrib.mail"], "django_pgqueue.contrib.mail.EmailBackend"),
    "django-post_office": (["post_office"], "post_office.EmailBackend"),
    "django-mailer": (["mailer"], "mailer.backend.DbBackend"),
}
INSTALLED_APPS, EMAIL_BACKEND = SYSTEMS[os.environ["BENCH_SYSTEM"]]
EMAIL_HOST, EMAIL_PORT, EMAIL_USE_TLS = "127.0.0.1", int(os.environ["BENCH_SMTP_PORT"]), True
EMAIL_HOST_USER = EMAIL_HOST_PASSWORD = SECRET_KEY = "benchmark"

_conninfo = conninfo_to_dict(os.environ["BENCH_DSN"])
DATABASES = {
    "default": {"ENGINE": "django.db.backends.postgresql", "NAME": _conninfo.pop("dbname"), "OPTIONS": _conninfo}
}
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
if "django_pgqueue" in INSTALLED_APPS:
    TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}}
MAILER_USE_FILE_LOCK = False  # A run can end django-mailer's sender before it has removed that file.
