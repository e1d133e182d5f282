from typing import Any

from django.apps import AppConfig
from django.db import connections, router
from django.db.models.signals import post_migrate
from django.utils.translation import gettext_lazy as _

from .management.reloader import survive_setup_errors


class PgQueueConfig(AppConfig):
    name = "django_pgqueue"
    label = "django_pgqueue"
    verbose_name = _("Background jobs")
    default_auto_field = "django.db.models.BigAutoField"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        survive_setup_errors()  # for runworker --reload, before any app's models are imported

    def ready(self) -> None:
        from . import checks  # noqa: F401 (registers them)
        from .compat import load_framework

        load_framework()
        post_migrate.connect(_install_missing_sql, sender=self)


def _install_missing_sql(sender: AppConfig, using: str, **kwargs: Any) -> None:
    from .db.schema import install_missing

    if connections[using].vendor == "postgresql" and router.allow_migrate_model(using, sender.get_model("Job")):
        install_missing(connections[using])
