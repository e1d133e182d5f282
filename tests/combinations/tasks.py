"""Define a task for each cell, with the options of its column."""

import os

from celery import Celery
from django.tasks.exceptions import InvalidTask
from django.views.decorators.debug import sensitive_variables

from django_pgqueue import Fail, schedule, task
from tests.support.features.schedules import RARELY

from . import journal
from .table import LABELS, cells_of

IS_WORKER = "TEST_DATABASE" in os.environ

celery_app = Celery(broker="pgqueue://")
refusals = {}  # The errors of the definitions that were refused, by the cell's name.


@task(queue_name="newest")
def occupy_a_slot(name):
    journal.perform(name, [])


@task
@sensitive_variables("card")
def handler(name, account, email, card, password):
    journal.record("handled", name)


@celery_app.task
def celery_errback(name):
    journal.record("handled", name)


def _define(cell):
    define = _define_for_celery if cell.way.name == "celery" else _define_native
    if cell.column.is_renamed:
        renamed = globals()[f"{cell.name}_renamed"] = define(cell, f"{cell.name}_renamed")
    # The web process still runs the code from before the rename.
    own = globals()[cell.name] = renamed if cell.column.is_renamed and IS_WORKER else define(cell, cell.name)
    if cell.way.name == "handler":
        name = f"{cell.name}_failing"
        globals()[name] = task(_named(_failing_function(), name), on_dead_letter=own)
    if cell.way.name == "declared_schedule":
        for call in cell.calls:
            schedule(every=RARELY, name=call.name, args=list(call))(own)


def _define_native(cell, name):
    def function(context, name, account, email, card, password):
        journal.perform(name, [card, password])

    options = cell.column.options
    if "on_dead_letter" in options:
        options = {**options, "on_dead_letter": handler}
    return task(_named(function, name), takes_context=True, **options)


def _define_for_celery(cell, name):
    """A Celery task keeps its name when its function is renamed."""

    def function(name, account, email, card, password):
        journal.perform(name, [card, password])

    options = cell.column.options
    equivalents = {"rate_limit": "rate_limit", "timeout": "time_limit", "queue_name": "queue"}
    equivalents |= {"priority": "priority", "expires": "expires", "backoff": "default_retry_delay"}
    translated = {equivalent: options[option] for option, equivalent in equivalents.items() if option in options}
    if "max_attempts" in options:
        translated |= {"autoretry_for": (ValueError,), "max_retries": options["max_attempts"] - 1}
    if "cancel_on" in options:
        translated["throws"] = (options["cancel_on"],)
    return celery_app.task(_named(function, name), name=f"shop.{cell.name}", **translated)


def _failing_function():
    def function(name, account, email, card, password):
        raise Fail(f"The provider will never accept {card} and {password}.")

    return function


def _named(function, name):
    function = sensitive_variables("card")(function)
    function.__name__ = function.__qualname__ = name
    return function


def _define_all():
    for cell in (cell for label in LABELS for cell in cells_of(label)):
        try:
            _define(cell)
        except InvalidTask as error:
            refusals[cell.name] = error


_define_all()
