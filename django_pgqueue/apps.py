from typing import Any

from django.apps import AppConfig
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
        post_migrate.connect(_repair, sender=self)


def _repair(**signal: Any) -> None:
    from .migrations._repair import repair  # only `migrate` and `flush` need these modules

    repair(**signal)
