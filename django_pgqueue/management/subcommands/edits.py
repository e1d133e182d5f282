"""The options of ``pgqueue edit``, which describe the new arguments."""

import argparse
from typing import Any

from django.core.management.base import CommandError, CommandParser

from django_pgqueue.core.parsing import parse_json
from django_pgqueue.db import actions
from django_pgqueue.models import Job
from django_pgqueue.models.querysets import Changed, JobQuerySet

from ..arguments import Merge, parsed_by
from .base import Invocation


def add_options(parser: CommandParser) -> None:
    parser.add_argument(
        "--set",
        action="append",
        dest="assignments",
        default=[],
        type=_split_assignment,
        metavar="NAME=VALUE",
        help="change one argument; VALUE is text if the argument is a string, otherwise JSON, and NAME:=VALUE is "
        "always JSON; may be repeated",
    )
    for flag, kind, text in (("args", list, "positional"), ("kwargs", dict, "keyword")):
        parser.add_argument(
            f"--{flag}",
            action=Merge,
            dest=f"call_{flag}",
            type=parsed_by(parse_json, kind=kind),
            metavar="JSON",
            help=f"replace all {text} arguments",
        )


def _split_assignment(text: str) -> tuple[str, str]:
    name, separator, value = text.partition("=")
    if not separator or not name.strip(" :"):
        raise argparse.ArgumentTypeError("must be NAME=VALUE, such as order_id=123")
    return name.strip(), value


def edit_and_requeue(command: Invocation, jobs: JobQuerySet[Job]) -> Changed:
    """Apply the options to *jobs*. Raises ``ValueError`` if the result is not a valid call."""
    options = command.options
    if not options["assignments"] and options["call_args"] is None and options["call_kwargs"] is None:
        raise CommandError("Specify --set, --args or --kwargs.")
    first = jobs.filter(status__in=actions.REQUEUE.from_statuses).order_by("pk").first()
    current = (first and first.arguments) or {}
    changes = {name.removesuffix(":"): _value(name, text, current.get(name)) for name, text in options["assignments"]}
    return jobs.edit_and_requeue(changes, args=options["call_args"], kwargs=options["call_kwargs"], by=command.operator)


def _value(name: str, text: str, current: Any) -> Any:
    """Read *text* so that the argument keeps the kind of its *current* value: a postcode stays a string."""
    if isinstance(current, str):
        return text
    try:
        return parse_json(text, f"The value of {name.removesuffix(':')!r}")
    except ValueError as error:
        if current is None and not name.endswith(":") and not text.lstrip().startswith(("[", "{")):
            return text
        hint = "" if name.endswith(":") else f""" For a string, write {name}:='"…"'."""
        raise ValueError(f"{error}{hint}") from None
