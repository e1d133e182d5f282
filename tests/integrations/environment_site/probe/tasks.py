import decimal
import json
import logging
import sys
from pathlib import Path

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache import cache
from django.db import connection
from django.dispatch import receiver
from django.tasks.signals import task_finished
from django.urls import get_script_prefix, set_script_prefix
from django.utils import timezone, translation

import django_pgqueue
from django_pgqueue import task

from .apps import local, region


def python_state():
    logger = logging.getLogger("probe.tasks")
    return {
        "settings": {name: repr(getattr(settings, name)) for name in dir(settings) if name.isupper()}
        | {"DATABASES": sorted(settings.DATABASES)},
        "script prefix": get_script_prefix(),
        "language": translation.get_language(),
        "time zone": timezone.get_current_timezone_name(),
        "decimal": [str(decimal.Decimal(1) / 3), decimal.getcontext().rounding],
        "variables": [region.get(), getattr(local, "brand", None)],
        "logging": [logger.getEffectiveLevel(), logger.disabled, repr(logger.parent.handlers)],
        "modules": [sys.path, django_pgqueue.__file__, __file__, sys.flags.optimize, sys.warnoptions],
    }


def session_state():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT current_setting('search_path'), current_user::text, current_setting('TimeZone'),"
            " COALESCE(current_setting('app.tenant', true), '')"
        )
        return {"session": list(cursor.fetchone())}


@task
def report():
    return python_state() | session_state()


@task(atomic=True)
def report_atomically():
    return report.call()


@task
async def report_async():
    state = python_state()
    assert await sync_to_async(python_state)() == state
    return state | await sync_to_async(session_state)()


@task
def change():
    set_script_prefix("/other")
    translation.activate("fr")
    timezone.activate("Asia/Tokyo")
    decimal.getcontext().prec = 2
    decimal.getcontext().rounding = decimal.ROUND_UP
    region.set("south")
    local.brand = "other"
    with connection.cursor() as cursor:
        cursor.execute("SET search_path = public; SET TIME ZONE 'Asia/Tokyo'")
        cursor.execute("SELECT set_config(%s, %s, false)", ["app.tenant", "7"])
        cursor.execute("SET ROLE pg_monitor")


@task
async def change_async():
    decimal.getcontext().prec = 3
    await sync_to_async(change.call)()


@task
def cache_client():
    return cache.get("key")


@receiver(task_finished)
def note_what_receivers_see(task_result, **kwargs):
    with Path("receivers").open("a") as file:
        print(json.dumps(python_state()), file=file)
    translation.activate("fr")
    decimal.getcontext().prec = 2
