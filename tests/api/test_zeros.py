"""
Zero is never taken for a missing value. Every optional number refuses it, or has an entry here that shows its effect.

The numbers are found by introspection, so a new one that accepts zero fails until it is listed.
"""

import inspect
import re
from argparse import ArgumentTypeError
from contextlib import suppress
from dataclasses import fields
from io import StringIO
from typing import get_args
from unittest import mock

import pytest
from django import forms
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_pgqueue import Task, schedule, schedules, task
from django_pgqueue.core.conf import Options
from django_pgqueue.management.commands import pgqueue_health, runworker
from django_pgqueue.models import Effect, Job, Schedule
from django_pgqueue.models.querysets import JobQuerySet
from django_pgqueue.overrides import list_overrides, override_limit
from tests.support.admin.pages import LIST, OVERVIEW
from tests.support.app.override_tasks import urgent
from tests.support.jobs import make_job
from tests.support.repository.commands import parser_of, subcommand_parsers

pytestmark = pytest.mark.django_db

TASK = urgent.module_path


@pytest.fixture(autouse=True)
def _rows(monkeypatch):
    monkeypatch.setattr(schedules, "declared", {})
    for status in ("done", "failed", "pending"):
        make_job(status, task_path=TASK, priority=5)
    Effect.objects.create(pk=1, key="charge", status="unknown", token="token")


def newest_job():
    return Job.objects.latest("pk")


def has_priority_zero(*_):
    return newest_job().priority == 0


def all_are_due(*_):
    return not Job.objects.filter(available_at__gt=timezone.now()).exists()


def is_requeued_at_once(*_):
    return all_are_due() and not Job.objects.filter(status="failed").exists()


def group_is_paused(*_):
    return list_overrides()[0].is_pause


# ---- Flags

REFUSED = None
# The flags whose type accepts zero: the other arguments, and what must hold for the output or the configuration.
FLAGS = {
    "effects --result": ("1 --happened", lambda _: Effect.objects.get().result == 0),
    "enqueue --expires": (TASK, REFUSED),
    "enqueue --priority": (TASK, has_priority_zero),
    "enqueue --run-after": (TASK, all_are_due),
    "enqueue --timeout": (TASK, REFUSED),
    "limit --for": ("limit:a --max-running 1", REFUSED),
    "limit --max-running": ("limit:a", group_is_paused),
    "list --limit": ("", lambda output: "urgent" not in output),
    "move --to-priority": ("--all", has_priority_zero),
    "pause --for": ("default", REFUSED),
    "pause-task --for": (TASK, REFUSED),
    "pgqueue_health --max-wait": ("", lambda scope: scope.max_wait == 0),
    "prune --older-than": ("", lambda _: not Job.objects.filter(status="done").exists()),
    "requeue --dependencies-of": ("", REFUSED),
    "requeue --spread": ("--all", is_requeued_at_once),
    "runworker --grace": ("", lambda config: config.grace == config.timeout_grace == 0),
    "stats --hours": ("", REFUSED),
}


def flags_that_parse_zero():
    parsers = {name: parser_of(name) for name in ("pgqueue_health", "runworker")} | subcommand_parsers()
    for name, parser in parsers.items():
        for action in parser._actions:
            with suppress(ArgumentTypeError):
                if action.option_strings and action.type and action.dest != "verbosity" and action.type("0") == 0:
                    yield f"{name} {action.option_strings[0]}"


def run(name, *words):
    if name in subcommand_parsers():
        call_command("pgqueue", name, *words, stdout=(output := StringIO()))
        return output.getvalue()
    step = (runworker, "_run_in_this_process") if name == "runworker" else (pgqueue_health.health, "run_checks")
    with mock.patch.object(*step, side_effect=LookupError) as called, suppress(LookupError):
        call_command(name, *words)
    return called.call_args.args[0]


@pytest.mark.parametrize("flag", list(flags_that_parse_zero()))
def test_flags(flag):
    others, holds = FLAGS[flag]
    words = f"{flag} 0 {others}".split()

    if holds is REFUSED:
        with pytest.raises(CommandError, match=r"\b0\b|between 1"):
            run(*words)
    else:
        assert holds(run(*words))


# ---- Forms

BULK = {"select_across": 1, "_selected_action": 0, "confirmed": "yes"}
SCHEDULE = {"name": "a", "task_path": TASK, "every_seconds": 5, "time_zone": "UTC", "missed": "all"}
FORMS = {
    "MoveForm": (LIST, {"action": "move", "queue_name": "email", **BULK}),
    "OverrideForm": (f"{LIST}groups/override/", {"group": "limit:a", "max_running": 1}),
    "PauseForm": (f"{OVERVIEW}pause/add/", {"queue_name": "default"}),
    "PauseTaskForm": (f"{LIST}tasks/pause/", {"task": TASK}),
    "RequeueForm": (LIST, {"action": "requeue", **BULK}),
    "ScheduleForm": (f"{OVERVIEW}schedule/add/", SCHEDULE),
}
FIELDS = {
    "MoveForm.priority": has_priority_zero,
    "OverrideForm.max_running": group_is_paused,
    "RequeueForm.spread": is_requeued_at_once,
    "ScheduleForm.priority": lambda: Schedule.objects.get().priority == 0,
}
NOT_NUMBERS = {"args", "expression", "keep_time", "kwargs", "note", "overlap", "queue_name", "result", "tick_argument"}


def optional_fields(base=forms.BaseForm):
    for form in base.__subclasses__():
        if form.__module__.startswith("django_pgqueue."):
            names = {name for name, field in form.base_fields.items() if not field.required}
            yield from (f"{form.__name__}.{name}" for name in names - NOT_NUMBERS)
        yield from optional_fields(form)


@pytest.mark.parametrize("field", sorted(set(optional_fields())))
def test_forms(admin, field):
    form, name = field.split(".")
    url, data = FORMS[form]

    response = admin.post(url, {**data, name: 0})

    if field in FIELDS:
        assert response.status_code == 302 and FIELDS[field]()
    else:
        assert (response.status_code, admin.post(url, data).status_code) == (200, 302)


# ---- Options


@pytest.mark.parametrize("name", [each.name for each in fields(Options) if re.search("int|float", str(each.type))])
def test_options_of_the_backend(name):
    if name in ("backoff", "capture_log_lines", "retention_seconds"):
        assert getattr(Options.parse("default", {name.upper(): 0}), name) == 0
    else:
        with pytest.raises(ImproperlyConfigured, match=name.upper()):
            Options.parse("default", {name.upper(): 0})


DEBOUNCE = {"job_key": "a", "if_exists": "debounce", "delay": 60}


def with_debounce(options):
    return DEBOUNCE | options if {"delay", "max_delay"} & options.keys() else options


CALLS = {
    task: lambda **options: task(**with_debounce(options))(urgent.func),
    Task.using: lambda **options: urgent.using(**with_debounce(options)).enqueue(),
    schedule: lambda **options: schedule(**{"every": 5} | options)(urgent),
    override_limit: lambda **options: override_limit("limit:a", **{"max_running": 1} | options),
    JobQuerySet.move: Job.objects.move,
    JobQuerySet.requeue: Job.objects.requeue,
}
ARGUMENTS = {
    "move priority": has_priority_zero,
    "override_limit max_running": group_is_paused,
    "requeue spread": is_requeued_at_once,
    "schedule priority": lambda _: schedules.declared[TASK].task.priority == 0,
    "task backoff": lambda made: made.backoff == 0,
    "task priority": lambda made: made.priority == 0,
    "using priority": has_priority_zero,
    "using run_after": all_are_due,
}


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (function, name)
        for function in CALLS
        for name, each in inspect.signature(function).parameters.items()
        if {int, float} & {each.annotation, *get_args(each.annotation)} and name != "depends_on"
    ],
)
def test_options_of_calls(function, name):
    if holds := ARGUMENTS.get(f"{function.__name__} {name}"):
        assert holds(CALLS[function](**{name: 0}))
    else:
        with pytest.raises((InvalidTask, ValueError), match=name):
            CALLS[function](**{name: 0})
