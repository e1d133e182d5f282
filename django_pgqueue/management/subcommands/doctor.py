"""``pgqueue doctor``: print the findings of `monitoring.doctor`."""

from typing import Any

from django_pgqueue.core import masking
from django_pgqueue.core.text import escape_line
from django_pgqueue.monitoring.declared_schedules import NO_FIRST_IMPORT
from django_pgqueue.monitoring.doctor import examine, examine_sources, examine_tasks
from django_pgqueue.problems.kinds import Kind
from django_pgqueue.problems.problem import Problem, Severity
from django_pgqueue.worker import private_names

from .base import Invocation, add_subcommand


def add_subcommands(subparsers: Any) -> None:
    parser = add_subcommand(
        subparsers,
        "doctor",
        doctor,
        "diagnose current and potential problems",
        "Checks jobs, workers and the database. Exits with status 1 on any error or warning.",
    )
    parser.add_argument(
        "--tasks", action="store_true", help="only check for jobs and schedules that the current code cannot run"
    )


def doctor(command: Invocation) -> None:
    database, first = command.backend.database, command.options.get("first_import", NO_FIRST_IMPORT)
    if command.options["tasks"]:
        found = examine_tasks(database, first) + examine_sources(database)
    else:
        found = examine(database, first)
    if message := masking.incompatibility():
        remedy = "Upgrade django_pgqueue, or install an earlier version of Django."
        found.insert(0, Problem(Kind.INCOMPATIBLE_PACKAGE, Severity.ERROR, message, remedy))
    if message := private_names.incompatibility():
        remedy = "Workers refuse to start until then."
        found.insert(0, Problem(Kind.INCOMPATIBLE_PACKAGE, Severity.ERROR, message, remedy))
    rows = [
        {
            "text": f"{problem.severity.upper():<8} {escape_line(problem.text)}"
            + (f"\n{'':<8} {escape_line(problem.remedy)}" if problem.remedy else ""),
            "kind": problem.kind,
            "severity": problem.severity,
            "problem": problem.text,
            "remedy": problem.remedy,
        }
        for problem in found
    ]
    command.print_rows(rows, "No problems found.", multiline=True)
    if any(problem.severity in (Severity.ERROR, Severity.WARNING) for problem in found):
        raise SystemExit(1)
