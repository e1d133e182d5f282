"""Which tables the queue has, and where the routers allow them."""

from django.apps import apps
from django.db import models, router
from django.db.backends.base.base import BaseDatabaseWrapper

from .jobs import Job


def queue_models() -> list[type[models.Model]]:
    """Return the models of this app and of its installed ``contrib`` apps."""
    ours = [app for app in apps.get_app_configs() if app.name.partition(".")[0] == Job._meta.app_label]
    return [model for app in ours for model in app.get_models()]


def stores_jobs(connection: BaseDatabaseWrapper) -> bool:
    """Return whether Django's *connection* is to PostgreSQL, and the routers allow the job table there now."""
    return connection.vendor == "postgresql" and router.allow_migrate_model(connection.alias, Job)
