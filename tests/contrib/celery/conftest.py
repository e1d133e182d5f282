"""Install the Celery apps for one test module at a time, and leave nothing behind that other tests could notice."""

import logging
from importlib import import_module

import pytest
from django.apps import apps
from django.contrib import admin
from django.db import connection
from django.tasks.signals import task_finished
from django.test.utils import modify_settings, override_settings

from django_pgqueue import registry, schedules
from django_pgqueue.signals import worker_process_started

from .project import CELERY_APPS


@pytest.fixture(scope="module", autouse=True)
def _celery_apps(django_db_setup, django_db_blocker):
    with (
        modify_settings(INSTALLED_APPS={"append": CELERY_APPS}),
        override_settings(PGQUEUE_CELERY_APP="tests.contrib.celery.project.app.app"),
    ):
        from django_pgqueue.contrib.celery import conf, lifecycle, reporting

        conf.loaded_app()
        models = [model for model in apps.get_models() if model._meta.app_config.name in CELERY_APPS]
        admin.site.unregister([model for model in models if admin.site.is_registered(model)])
        with django_db_blocker.unblock(), connection.schema_editor() as editor:
            for model in models:
                editor.create_model(model)
            editor.execute(import_module(f"{conf.__package__}.migrations.0002_start_function").START_SQL, None)
        yield
        with django_db_blocker.unblock(), connection.schema_editor() as editor:
            for model in models:
                editor.delete_model(model)
            editor.execute("DROP FUNCTION pgqueue_celery_start")
        for name in ("django_pgqueue", "django.tasks"):
            logger = logging.getLogger(name)
            logger.filters = [each for each in logger.filters if each.__module__ != reporting.__name__]
        task_finished.disconnect(lifecycle.report_unrecorded_failure)
        worker_process_started.disconnect(lifecycle.start_process)


@pytest.fixture(autouse=True)
def app():
    """The Celery app. Changes to its settings, and the schedules declared from them, last until the end of the test."""
    from django_pgqueue.contrib.celery import beat

    from .project.app import app

    assert app.backend  # Celery creates it on first use, and it would keep the settings of that test.
    states = [(state, dict(state)) for state in (app.conf.changes, app.amqp.queues, schedules.declared)]
    yield app
    for current, before in states:
        current.clear()
        current.update(before)
    app.conf.update(task_routes=app.conf.task_routes)  # rebuilds the router
    beat.declare_schedules.cache_clear()
    registry._found.clear()


@pytest.fixture
def start_celery_worker(start_worker):
    """Return a function that starts ``runworker`` for the Celery project, with one task for each process."""

    def start(*flags, **environment):
        settings = {"DJANGO_SETTINGS_MODULE": "tests.contrib.celery.project.settings"}
        return start_worker("--concurrency", "1", *flags, **settings, **environment)

    return start
