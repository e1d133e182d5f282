"""The ``schedules`` and ``enqueue`` subcommands of ``manage.py pgqueue``. The latter suits an external cron."""

import argparse
import json
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError, CommandParser

from django_pgqueue import registry
from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.compat import InvalidTask
from django_pgqueue.core.text import manage_command
from django_pgqueue.exceptions import JobKeyHeld
from django_pgqueue.models import Schedule

SWITCHES = {"on": True, "off": False}


def add_arguments(subparsers: Any) -> list[CommandParser]:
    """Add the subcommands and return their parsers."""
    schedules_parser = subparsers.add_parser("schedules", help="list, enable, disable or run schedules")
    for flag, text in (
        ("on", "enable this schedule"),
        ("off", "disable this schedule"),
        ("run", "run this schedule now"),
    ):
        schedules_parser.add_argument(
            f"--{flag}", action="append", default=[], metavar="NAME", help=f"{text}; may be repeated"
        )
    enqueue_parser = subparsers.add_parser("enqueue", help="enqueue a job")
    enqueue_parser.add_argument("task", metavar="TASK", help="dotted path of the task, such as shop.tasks.sync_stock")
    enqueue_parser.add_argument(
        "--args",
        dest="call_args",
        type=_json(list),
        default="[]",
        metavar="JSON",
        help="positional arguments, as a JSON array",
    )
    enqueue_parser.add_argument(
        "--kwargs",
        dest="call_kwargs",
        type=_json(dict),
        default="{}",
        metavar="JSON",
        help="keyword arguments, as a JSON object",
    )
    return [schedules_parser, enqueue_parser]


def run(backend: PgQueueBackend, options: dict[str, Any]) -> list[dict[str, Any]]:
    """Apply ``--on``, ``--off`` and ``--run``, and return an output row for each schedule."""
    schedules = Schedule.objects.using(backend.database).filter(backend=backend.alias).select_related("progress")
    for flag in ("on", "off", "run"):
        for name in options[flag]:
            schedule = schedules.filter(name=name).first()
            if schedule is None:
                command = manage_command("pgqueue schedules", backend=backend.alias)
                raise CommandError(f"There is no schedule {name!r}. To list schedules, run: {command}")
            if flag in SWITCHES:
                schedule.switch(on=SWITCHES[flag])
            elif not (job := schedule.run_now()).is_new:
                raise CommandError(f"Schedule {name!r} was not run because job {job.id} has not finished yet.")
    return [_row(schedule) for schedule in schedules.order_by("name")]


def enqueue(options: dict[str, Any]) -> dict[str, Any]:
    """Enqueue a job for the named task and return its output row."""
    try:
        result = registry.find(options["task"]).enqueue(*options["call_args"], **options["call_kwargs"])
    except (registry.UnknownTask, InvalidTask, ImproperlyConfigured, JobKeyHeld, TypeError, ValueError) as error:
        raise CommandError(str(error)) from error
    is_new = getattr(result, "created", True)
    text = (
        f"Job {result.id}."
        if is_new
        else f"Job {result.id} has the same key and has not finished yet. No new job was enqueued."
    )
    return {"id": result.id, "task": options["task"], "text": text}


def _row(schedule: Schedule) -> dict[str, Any]:
    progress = schedule.known_progress
    runs = schedule.next_runs(1)
    state = "on" if schedule.is_enabled else "off"
    if schedule.retired_at is not None:
        state = "retired"
    elif progress is not None and progress.problem:
        state = "problem"
    next_run = runs[0].isoformat(timespec="seconds") if runs else ""
    return {
        "text": f"{state:<8} {next_run:<25} {schedule.name}: {schedule.timing.words}",
        "name": schedule.name,
        "state": state,
        "runs": schedule.timing.words,
        "next": next_run,
        "last_job_id": None if progress is None else progress.last_job_id,
        "problem": "" if progress is None else progress.problem,
    }


def _json(kind: type) -> Any:
    def parse(text: str) -> Any:
        value = json.loads(text)
        if not isinstance(value, kind):
            raise argparse.ArgumentTypeError("must be a JSON " + ("array" if kind is list else "object"))
        return value

    return parse
