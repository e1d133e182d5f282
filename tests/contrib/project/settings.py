"""The settings of a project that uses Celery, for the processes that tests start."""

from tests.settings import *  # noqa: F403
from tests.settings import INSTALLED_APPS

from . import CELERY_APPS

INSTALLED_APPS = [*INSTALLED_APPS, *CELERY_APPS]
PGQUEUE_CELERY_APP = "tests.contrib.project.app.app"
