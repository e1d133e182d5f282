"""Settings for the benchmark project. Environment variables select the system and the database."""

import json
import os

from django.db.backends.signals import connection_created
from psycopg.conninfo import conninfo_to_dict

SYSTEM = os.environ["BENCH_SYSTEM"]
OPTIONS = json.loads(os.environ.get("BENCH_OPTIONS", "{}"))
_conninfo = conninfo_to_dict(os.environ["BENCH_DSN"])

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _conninfo.get("dbname"),
        "USER": _conninfo.get("user", ""),
        "PASSWORD": _conninfo.get("password", ""),
        "HOST": _conninfo.get("host", ""),
        "PORT": _conninfo.get("port", ""),
        "OPTIONS": OPTIONS.get("database", {}),
        "CONN_MAX_AGE": OPTIONS.get("conn_max_age", 600),  # With 0, some systems spend most of their time connecting.
    }
}
if size := OPTIONS.get("connections"):
    DATABASES["default"]["OPTIONS"] = {"pool": {"min_size": size, "max_size": size}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django.contrib.contenttypes", "tests.benchmarks.project"]
SECRET_KEY = "benchmarks"
USE_TZ = True

if SYSTEM == "django_pgqueue":
    INSTALLED_APPS += ["django_pgqueue"]
    TASKS = {
        "default": {
            "BACKEND": "django_pgqueue.PgQueueBackend",
            "QUEUES": OPTIONS.get("queues", ["default"]),
            "OPTIONS": {"RETENTION_SECONDS": None, **OPTIONS.get("backend", {})},
        }
    }
    if "BENCH_BROKER" in os.environ:
        INSTALLED_APPS += ["django_pgqueue.contrib.celery"]
        PGQUEUE_CELERY_APP = "tests.benchmarks.project.celery.app"
elif SYSTEM == "django-tasks-db":
    INSTALLED_APPS += ["django_tasks_db"]
    TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}

elif SYSTEM == "django-ox":
    INSTALLED_APPS += ["django_ox"]
    TASKS = {"default": {"BACKEND": "django_ox.backend.OxBackend"}}
elif SYSTEM == "django-q2":
    INSTALLED_APPS += ["django_q"]
    Q_CLUSTER = {
        "name": "benchmark",
        "orm": "default",
        "workers": OPTIONS.get("workers", 1),
        "queue_limit": 200,
        "bulk": OPTIONS.get("bulk", 1),
        "timeout": 60,
        "retry": 600,
        "save_limit": 0,
        "recycle": 1_000_000,
        "catch_up": False,
        "log_level": "WARNING",
        "max_attempts": 1,
    }


def set_up_session(connection, **kwargs):
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = '30s'")


if OPTIONS.get("receiver"):
    connection_created.connect(set_up_session)

if OPTIONS.get("admin"):
    ALLOWED_HOSTS = ["testserver"]
    INSTALLED_APPS += [f"django.contrib.{name}" for name in ("admin", "auth", "messages", "sessions")]
    MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ]
    ROOT_URLCONF = "tests.benchmarks.project.urls"
    STATIC_URL = "static/"
    _processors = [
        "django.template.context_processors.request",
        "django.contrib.auth.context_processors.auth",
        "django.contrib.messages.context_processors.messages",
    ]
    TEMPLATES = [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": _processors},
        }
    ]

if OPTIONS.get("libraries"):
    INSTALLED_APPS += ["django.contrib.postgres", "django.contrib.staticfiles"]
    INSTALLED_APPS += ["django_filters", "modelcluster", "rest_framework", "taggit", "wagtail"]
    INSTALLED_APPS += [f"wagtail.{name}" for name in ("admin", "contrib.forms", "contrib.redirects", "documents")]
    INSTALLED_APPS += [f"wagtail.{name}" for name in ("embeds", "images", "search", "sites", "snippets", "users")]
    WAGTAIL_SITE_NAME = "Benchmarks"
    WAGTAILADMIN_BASE_URL = "http://localhost"

# Django logs the start and end of each task at INFO. Only variants with "logging": "default" keep that.
if OPTIONS.get("logging") != "default":
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "root": {"level": "WARNING"},
        "loggers": {
            name: {"level": "WARNING"} for name in ("django.tasks", "django_tasks", "django_tasks_db", "django_ox")
        },
    }


if OPTIONS.get("production"):
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    trace.set_tracer_provider(TracerProvider())
    TASKS["default"]["OPTIONS"] |= {
        "CAPTURE_LOG_LINES": 50,
        "MIDDLEWARE": [f"django_pgqueue.middleware.{name}Middleware" for name in ("Language", "TimeZone")],
    }
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"console": {"class": "logging.StreamHandler"}},
        "root": {"level": "INFO", "handlers": ["console"]},
    }
