"""The settings of a project that uses Celery, for the processes that tests start."""

import os

from tests.settings import *  # noqa: F403
from tests.settings import INSTALLED_APPS, TASKS

from . import CELERY_APPS

INSTALLED_APPS = [*INSTALLED_APPS, *CELERY_APPS]
PGQUEUE_CELERY_APP = "tests.contrib.project.app.app"


def set_tenant(context, run):
    from django.db import connection

    if context.task_result.task.name.endswith("read_tenant"):
        connection.cursor().execute("SET app.tenant = 'blue'")
    return run()


if "TEST_TENANT" in os.environ:
    TASKS["default"]["OPTIONS"]["MIDDLEWARE"] = [f"{__name__}.set_tenant"]
