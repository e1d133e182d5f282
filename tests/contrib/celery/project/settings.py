"""The settings of a project that uses Celery, for the processes that tests start."""

import os

from django.db.backends.signals import connection_created

from tests.settings import *  # noqa: F403
from tests.settings import INSTALLED_APPS, TASKS

from . import CELERY_APPS

INSTALLED_APPS = [*INSTALLED_APPS, *CELERY_APPS]
PGQUEUE_CELERY_APP = "tests.contrib.celery.project.app.app"


def set_tenant(context, run):
    from django.db import connection

    if context.task_result.task.name.endswith("read_tenant"):
        connection.cursor().execute("SET app.tenant = 'blue'")
    return run()


if "TEST_TENANT" in os.environ:
    TASKS["default"]["OPTIONS"]["MIDDLEWARE"] = [f"{__name__}.set_tenant"]


def set_up_session(connection, **kwargs):
    connection.cursor().execute(os.environ["TEST_SESSION_SQL"])


if "TEST_SESSION_SQL" in os.environ:
    connection_created.connect(set_up_session)
