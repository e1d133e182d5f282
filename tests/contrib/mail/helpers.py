"""
The app is installed only while these tests run, so they reach its tables through SQL.

They configure it with MAILERS, or with EMAIL_BACKEND if the environment has OLD_MAIL_SETTINGS=1.
"""

import json
import os
from importlib import import_module

from django.core import mail
from django.db import connection
from django.db.migrations.state import ProjectState

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.helpers import run_sql

APP = "django_pgqueue.contrib.mail"
QUEUED = f"{APP}.EmailBackend"
SMTP = "django.core.mail.backends.smtp.EmailBackend"
ADA, BOB, GREY, GONE = (f"{name}@example.com" for name in ("ada", "bob", "grey", "gone"))
TOKEN = "cz4k1w-5f0d9b27"
LINK = f"https://shop.example/reset/{TOKEN}/"
USES_MAILERS = not os.environ.get("OLD_MAIL_SETTINGS")
MIGRATIONS = ("0001_initial", "0002_cleanup_plan")


def apply_migrations(names=MIGRATIONS):
    for name in names:
        with connection.schema_editor() as editor:
            _migration(name).apply(ProjectState(), editor)


def unapply_migrations(names=MIGRATIONS):
    for name in reversed(names):
        with connection.schema_editor() as editor:
            _migration(name).unapply(ProjectState(), editor)


def _migration(name):
    return import_module(f"{APP}.migrations.{name}").Migration(name, "django_pgqueue_mail")


def mail_settings(port, backend=SMTP, **smtp_options):
    """Return the settings for the app in front of *backend*, which uses the SMTP server at *port*."""
    options = {"host": "127.0.0.1", "port": port, **smtp_options}
    if USES_MAILERS:
        return {"MAILERS": {"default": {"BACKEND": QUEUED}, "smtp": {"BACKEND": backend, "OPTIONS": options}}}
    settings = {"EMAIL_BACKEND": QUEUED, "PGQUEUE_MAIL": {"DELIVER_WITH": backend}}
    names = {"username": "EMAIL_HOST_USER", "password": "EMAIL_HOST_PASSWORD"}
    return settings | {names.get(name, f"EMAIL_{name.upper()}"): value for name, value in options.items()}


def queued(**options):
    """Return an entry of MAILERS for the app's backend."""
    return {"BACKEND": QUEUED, "OPTIONS": options}


def mail_jobs():
    return Job.objects.filter(task_path=f"{APP}.tasks.send_email").order_by("pk")


def statuses():
    return [job.status for job in mail_jobs()]


def priorities():
    return [job.priority for job in mail_jobs()]


def readers(number):
    return [f"reader{index}@example.com" for index in range(number)]


def send_mass_mail(recipients):
    return mail.send_mass_mail([("News", "Hello", None, [each]) for each in recipients])


def stored_messages():
    return run_sql("SELECT count(*) FROM django_pgqueue_mail_message")[0][0]


def retry_now():
    mail_jobs().run_now()
    run_jobs()


def refused_addresses():
    """Return the addresses that a requeue of the only job would ask for."""
    [(addresses,)] = run_sql("SELECT recipients::text FROM django_pgqueue_mail_delivery")
    return json.loads(addresses)
