"""The same site with this package's backend and no other changes."""

from settings_immediate import *  # noqa: F403
from settings_immediate import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "django_pgqueue"]
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend"}}
