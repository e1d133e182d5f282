"""``pgqueue limit``: override the limits of one concurrency group, or list the overrides."""

from datetime import timedelta
from typing import Any

from django.core.management.base import CommandError

from django_pgqueue.core.parsing import did_you_mean, parse_duration, parse_integer
from django_pgqueue.overrides import LimitChange, Limits, Override, list_overrides, override_limit, reset_limit
from django_pgqueue.problems.overrides import describe_override

from ..arguments import add_option, parsed_by
from .base import Invocation, add_subcommand
from .paused_queues import add_pause_options, pause_seconds


def add_subcommands(subparsers: Any) -> None:
    parser = add_subcommand(
        subparsers,
        "limit",
        limit,
        "override the limits of a concurrency group, or pause it; without a name, list the overrides",
        "Running jobs finish. This includes other backends that use the same database.",
    )
    parser.add_argument(
        "group", nargs="?", metavar="GROUP", help="such as limit:tenant:7, a task, or '#123' for the group of that job"
    )
    add_option(
        parser, "--max-running", parsed_by(parse_integer), metavar="N", help="jobs at a time; 0 pauses the group"
    )
    add_option(parser, "--rate", str, metavar="RATE", help="starts and their period, such as 3/s")
    parser.add_argument("--reset", action="store_true", help="restore the limits that the code declares")
    add_pause_options(parser)


def limit(command: Invocation) -> None:
    options = command.options
    has_values = any(options[name] is not None for name in ("max_running", "rate", "seconds", "note"))
    if options["group"] is None:
        if has_values or options["reset"]:
            raise CommandError("Specify the group, such as limit:tenant:7.")
        rows = [_row(override) for override in list_overrides(using=command.backend.database)]
        command.print_rows(rows, "No limit is overridden.")
        return
    if has_values == options["reset"]:
        raise CommandError("Specify --max-running or --rate, or else only --reset.")
    try:
        change = _reset(command) if options["reset"] else _override(command)
    except ValueError as error:
        raise CommandError(str(error)) from error
    limits = {"old": _as_object(change.old), "new": _as_object(change.new), "until": change.until}
    command.print_rows([{"group": change.group, **limits, "warnings": change.warnings, "text": str(change)}])
    for warning in change.warnings:
        command.note(f"Warning: {warning}")


def _override(command: Invocation) -> LimitChange:
    options = command.options
    seconds = pause_seconds(command)
    if seconds == 0:
        raise CommandError("--for must be more than 0. Leave it out to keep the override until it is reset.")
    return override_limit(
        options["group"],
        max_running=options["max_running"],
        rate=options["rate"],
        # As seconds, decades would look like a Unix time.
        duration=None if seconds is None else timedelta(seconds=parse_duration(seconds, "duration", minimum=1)),
        note=options["note"] or "",
        by=command.operator,
        using=command.backend.database,
    )


def _reset(command: Invocation) -> LimitChange:
    given, database = command.options["group"], command.backend.database
    if (change := reset_limit(given, using=database)) is None:
        hint = did_you_mean(given, [override.reference for override in list_overrides(using=database)])
        raise CommandError(f"{given!r} has no override.{hint}")
    return change


def _row(override: Override) -> dict[str, Any]:
    text = describe_override(override)
    if override.reference != override.group:
        text += f" Refer to it as {override.reference}."
    values = dict(vars(override))
    return {**_as_object(values.pop("limits")), **values, "text": text}


def _as_object(limits: Limits) -> dict[str, Any]:
    return {"max_running": limits.max_running, "rate": limits.rate and str(limits.rate)}
