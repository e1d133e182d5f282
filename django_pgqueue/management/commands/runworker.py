"""``manage.py runworker``: run the jobs of one backend."""

import argparse
import logging
import sys
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.core.backoff import constant_seconds
from django_pgqueue.core.conf import has_settings_module
from django_pgqueue.core.queues import Queues
from django_pgqueue.db.scan import waiting_queues
from django_pgqueue.testing import run_jobs
from django_pgqueue.worker.config import WorkerConfig
from django_pgqueue.worker.logs import configure_logging
from django_pgqueue.worker.supervisor.os_signals import ShutdownSignals
from django_pgqueue.worker.supervisor.supervisor import Supervisor

from ..backends import check_queues, get_backend

EXAMPLES = """
examples:
  manage.py runworker                                  all queues, 4 jobs at a time
  manage.py runworker --queue email --concurrency 16   only the queue "email", 16 at a time
  manage.py runworker --processes 4                    4 child processes with 4 slots each
  manage.py runworker --exclude-queue slow             all queues but one
  manage.py runworker --burst                          run the jobs that are due, then exit

On SIGTERM or Ctrl-C, the worker stops claiming jobs, waits up to --grace seconds for running jobs, and
releases the rest. A second signal stops it immediately. The exit status is 0 after a graceful shutdown,
1 if the worker could not start, and 3 after a forced shutdown.
"""

LOG_LEVELS = {0: logging.WARNING, 1: logging.INFO}


class Command(BaseCommand):
    help = "Start a worker that runs background jobs."
    requires_migrations_checks = False  # a worker waits for missing tables

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._signals = ShutdownSignals()

    def run_from_argv(self, argv: list[str]) -> None:
        self._signals.watch()  # before Django's system checks, which may be slow
        super().run_from_argv(argv)

    def create_parser(self, prog_name: str, subcommand: str, **kwargs: Any) -> CommandParser:
        parser = super().create_parser(prog_name, subcommand, **kwargs)
        parser.epilog = EXAMPLES  # set here because django-configurations' create_parser() takes no kwargs
        parser.formatter_class = argparse.RawDescriptionHelpFormatter
        return parser

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--backend",
            default="default",
            metavar="ALIAS",
            help="Alias of the backend in TASKS (default: default).",
        )
        parser.add_argument(
            "--queue",
            action="append",
            dest="queues",
            metavar="NAME",
            help="Run only the jobs of this queue; may be repeated. '*' means all (default: *).",
        )
        parser.add_argument(
            "--exclude-queue",
            action="append",
            dest="excluded",
            default=[],
            metavar="NAME",
            help="Do not run the jobs of this queue; may be repeated.",
        )
        parser.add_argument(
            "--concurrency",
            type=_count_up_to_1000,
            default=4,
            metavar="N",
            help="Number of jobs that each child process runs concurrently (default: 4).",
        )
        parser.add_argument(
            "--processes",
            type=_count_up_to_1000,
            default=1,
            metavar="N",
            help="Number of child processes, each with --concurrency slots (default: 1).",
        )
        parser.add_argument(
            "--max-connections",
            type=_positive,
            metavar="N",
            help="Maximum number of task connections per child process and database; further tasks wait (default: a "
            "limit that leaves 10%% of the server's connections free).",
        )
        parser.add_argument(
            "--max-jobs",
            type=_positive,
            metavar="N",
            help="Replace a child process after it has run this many jobs (default: never).",
        )
        parser.add_argument(
            "--max-memory",
            type=_positive,
            metavar="MB",
            help="Replace a child process when it uses more than this many megabytes (default: never).",
        )
        parser.add_argument("--burst", action="store_true", help="Exit when no jobs are due.")
        parser.add_argument(
            "--grace",
            type=_seconds,
            default=25.0,
            metavar="SECONDS",
            help="Time that running jobs get to finish after SIGTERM (default: 25).",
        )

    def handle(self, *args: Any, **options: Any) -> None:
        config = _worker_config(options)
        if _is_running_tests():
            _run_in_this_process(config)
            return
        if not has_settings_module():
            raise CommandError(
                "The worker requires DJANGO_SETTINGS_MODULE. Its child processes do not inherit settings from "
                "settings.configure() or override_settings()."
            )
        if connections[config.database].in_atomic_block:
            raise CommandError("Cannot start a worker inside an atomic block: it would not see uncommitted jobs.")
        configure_logging(config.log_level)
        connections.close_all()  # opened by the system checks; the worker uses its own
        with self._signals.watched():
            code = Supervisor(config, self._signals).run()
        if code:
            raise SystemExit(code)


def _is_running_tests() -> bool:
    """Whether a test runner has called ``setup_test_environment()``, as Django's and pytest-django do."""
    utils = sys.modules.get("django.test.utils")
    return hasattr(getattr(utils, "_TestState", None), "saved_data")


def _run_in_this_process(config: WorkerConfig) -> None:
    """
    Run all due jobs with `run_jobs`.

    A child process would not inherit the test's settings, mocks or email backend, and could send real email.
    """
    if not config.burst:
        raise CommandError(
            "In tests, runworker requires --burst and runs jobs in the test process. Alternatively, call "
            "django_pgqueue.testing.run_jobs(), which returns the results."
        )
    ran: list[Any] = [None]
    while ran:
        names = filter(config.queues.serves, waiting_queues(connections[config.database]))
        ran = run_jobs(queue_names=sorted(names), backend=config.backend)


def _worker_config(flags: dict[str, Any]) -> WorkerConfig:
    """Combine the flags with the backend's options. Raises ``CommandError`` if either is invalid."""
    backend = get_backend(flags["backend"])
    options = backend.settings
    return WorkerConfig(
        backend=backend.alias,
        database=backend.database,
        queues=_queues(backend, flags["queues"] or [], flags["excluded"]),
        concurrency=flags["concurrency"],
        processes=flags["processes"],
        max_connections=flags["max_connections"],
        max_jobs=flags["max_jobs"],
        max_memory=flags["max_memory"],
        burst=flags["burst"],
        grace=flags["grace"],
        lease=options.lease_seconds,
        poll=options.poll_seconds,
        retention=options.retention_seconds,
        constant_delay=constant_seconds(options.backoff),
        notify=options.notify,
        foreign_backends=tuple(other.alias for other in backend.sibling_backends()),
        log_level=LOG_LEVELS.get(flags["verbosity"], logging.DEBUG),
        database_names={alias: str(settings["NAME"]) for alias, settings in connections.settings.items()},
    )


def _queues(backend: PgQueueBackend, named: list[str], excluded: list[str]) -> Queues:
    check_queues(backend, {*named, *excluded} - {"*"})
    if named and "*" not in named:
        return Queues(tuple(dict.fromkeys(named)), tuple(excluded))
    return Queues((), tuple(dict.fromkeys([*excluded, *sorted(backend.foreign_queues())])))


def _count_up_to_1000(text: str) -> int:
    number = int(text)
    if not 1 <= number <= 1_000:
        raise argparse.ArgumentTypeError("must be from 1 to 1000")
    return number


def _positive(text: str) -> int:
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def _seconds(text: str) -> float:
    number = float(text)
    if not 0 <= number <= 86_400:
        raise argparse.ArgumentTypeError("must be from 0 to 86400")
    return number
