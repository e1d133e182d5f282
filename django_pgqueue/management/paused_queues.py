"""The ``pause`` and ``resume`` subcommands of ``manage.py pgqueue``."""

import getpass
from typing import Any

from django.core.management.base import CommandError, CommandParser
from django.db import connections

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.db import paused_queues

from .backends import check_queues
from .durations import parse_duration


def add_arguments(subparsers: Any) -> list[CommandParser]:
    """Add the subcommands and return their parsers."""
    pause_parser = subparsers.add_parser("pause", help="pause a queue; without a name, list paused queues")
    pause_parser.add_argument("queue_name", nargs="?", metavar="QUEUE")
    pause_parser.add_argument(
        "--for", dest="seconds", type=parse_duration, metavar="TIME", help="duration, such as 30m, 2h or 1d"
    )
    pause_parser.add_argument("--note", metavar="TEXT", help="reason for the pause")
    resume_parser = subparsers.add_parser("resume", help="resume a paused queue")
    resume_parser.add_argument("queue_name", metavar="QUEUE")
    resume_parser.add_argument("--everybody", action="store_true", help="also remove pauses created by other users")
    for each in (pause_parser, resume_parser):
        each.add_argument("--by", metavar="NAME", help="name of the operator (default: the current system user)")
    return [pause_parser, resume_parser]


def run(backend: PgQueueBackend, options: dict[str, Any]) -> list[dict[str, Any]]:
    """Pause or resume a queue, and return an output row for each active pause."""
    connection = connections[backend.database]
    name, by = options["queue_name"], options["by"] or getpass.getuser()
    if options["subcommand"] == "resume":
        removed = paused_queues.resume(connection, backend.alias, name, None if options["everybody"] else by)
        if not removed:
            check_queues(backend, {name})  # checked late: a paused queue may no longer be in QUEUES
            others = [pause for pause in paused_queues.pauses(connection, backend.alias) if pause.queue_name == name]
            hint = f" {others[0]}. Use --everybody to remove that pause." if others else ""
            raise CommandError(f"{by} has not paused {name!r}.{hint}")
    elif name is not None:
        check_queues(backend, {name})
        paused_queues.pause(connection, backend.alias, name, by, options["note"] or "", options["seconds"])
    return [{**pause._asdict(), "text": str(pause)} for pause in paused_queues.pauses(connection, backend.alias)]
