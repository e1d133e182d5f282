"""``manage.py pgqueue``: inspect and manage jobs, schedules and queues from the command line."""

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import psycopg
from django.core.management.base import BaseCommand, CommandError, CommandParser, no_translations
from django.core.serializers.json import DjangoJSONEncoder
from django.db import Error

from django_pgqueue.core.keys import UNLIMITED
from django_pgqueue.core.states import FINISHED, STATUS_TIME_FIELDS, Status
from django_pgqueue.core.text import escape_line, escape_lines, escaped_json
from django_pgqueue.db import actions
from django_pgqueue.db.reconnect import describe, migrate_command
from django_pgqueue.exceptions import NoStack
from django_pgqueue.models import Job
from django_pgqueue.models.managers import Changed, JobManager, JobQuerySet
from django_pgqueue.models.stats import MAX_HOURS
from django_pgqueue.monitoring import doctor
from django_pgqueue.monitoring.wait_reasons import deferred_call, queue_position, wait_reason
from django_pgqueue.problems.problem import Severity

from .. import paused_queues, schedules, stats
from ..backends import get_backend
from ..durations import parse_duration


class JobAction(NamedTuple):
    """A subcommand that calls the queryset method of the same name on jobs in *from_statuses*."""

    from_statuses: tuple[Status, ...]
    help: str
    participle: str


JOB_ACTIONS = {
    "requeue": JobAction(
        actions.REQUEUE.from_statuses, "requeue failed and cancelled jobs, resetting their attempt count", "requeued"
    ),
    "hold": JobAction(actions.HOLD.from_statuses, "put pending and blocked jobs on hold", "held"),
    "unhold": JobAction(actions.UNHOLD.from_statuses, "make held jobs pending again", "unheld"),
    "start-anyway": JobAction(
        actions.START_ANYWAY.from_statuses, "unblock blocked jobs, ignoring their order key and limits", "unblocked"
    ),
    "cancel": JobAction(actions.CANCEL.from_statuses, "cancel waiting jobs and interrupt running ones", "cancelled"),
}
TIME_LABELS = {"available_at": "due", "claimed_at": "since", "finished_at": "at"}
LIST_COLUMNS = (
    "id",
    "status",
    "queue_name",
    "task_path",
    "priority",
    "attempts",
    "max_attempts",
    "available_at",
    "claimed_at",
    "claimed_by",
    "finished_at",
    "last_error",
)
JSON_COLUMNS = ("args", "kwargs", "return_value")
INTERNAL_COLUMNS = ("lane_state", "lane_place", "admission")  # shown only with --json


class Command(BaseCommand):
    help = "Inspect and manage jobs, schedules and queues. Use --help with a subcommand for its options."

    def add_arguments(self, parser: CommandParser) -> None:
        subparsers = parser.add_subparsers(dest="subcommand", required=True, metavar="SUBCOMMAND")
        list_parser = subparsers.add_parser("list", help="list jobs, newest first")
        _add_filters(list_parser)
        list_parser.add_argument(
            "--limit", type=int, default=20, metavar="N", help="maximum number of jobs (default: 20)"
        )
        show_parser = subparsers.add_parser("show", help="show one job and its failed attempts")
        show_parser.add_argument("id", type=int)
        for name, action in JOB_ACTIONS.items():
            action_parser = subparsers.add_parser(
                name,
                help=action.help,
                description=f"{action.help.capitalize()}. Exits with status 1 if a job given by ID was not changed.",
            )
            action_parser.add_argument("ids", type=int, nargs="*", metavar="ID", help="job IDs")
            _add_filters(action_parser)
            action_parser.add_argument(
                "--all", action="store_true", help="all applicable jobs; required if no IDs or filters are given"
            )
        prune_parser = subparsers.add_parser("prune", help="delete finished jobs")
        _add_filters(prune_parser)
        prune_parser.add_argument(
            "--older-than",
            type=parse_duration,
            required=True,
            metavar="TIME",
            help="only jobs that finished longer ago than this, such as 12h or 30d",
        )
        stack_parser = subparsers.add_parser("stack", help="show the current stack of a running job")
        stack_parser.add_argument("id", type=int)
        doctor_parser = subparsers.add_parser(
            "doctor",
            help="diagnose current and potential problems",
            description="Check jobs, workers and the database. Exits with status 1 on any error or warning.",
        )
        doctor_parser.add_argument(
            "--tasks", action="store_true", help="only check for jobs that the current code cannot run"
        )
        others = [
            prune_parser,
            stack_parser,
            doctor_parser,
            *stats.add_arguments(subparsers),
            *schedules.add_arguments(subparsers),
            *paused_queues.add_arguments(subparsers),
        ]
        for each in (list_parser, show_parser, *(subparsers.choices[name] for name in JOB_ACTIONS), *others):
            each.add_argument(
                "--backend", default="default", metavar="ALIAS", help="backend in TASKS (default: default)"
            )
            each.add_argument("--json", action="store_true", help="output JSON")

    @no_translations  # like log messages, so that the output can be found in the docs
    def handle(self, *args: Any, **options: Any) -> None:
        backend = get_backend(options["backend"])
        jobs = Job.objects.using(backend.database).filter(backend=backend.alias)
        try:
            match options["subcommand"]:
                case "list":
                    self._list(jobs, options)
                case "show":
                    self._show(jobs, options)
                case "prune":
                    self._prune(jobs, options)
                case "stats":
                    self._stats(backend.jobs, options)
                case "stack":
                    self._stack(jobs, options)
                case "doctor":
                    self._doctor(backend.database, options)
                case "schedules":
                    self._print(
                        schedules.run(backend, options),
                        options,
                        "There are no schedules. Those defined in code appear when a worker starts.",
                    )
                case "enqueue":
                    self._print([schedules.enqueue(options)], options)
                case "pause" | "resume":
                    self._print(paused_queues.run(backend, options), options, "No queue is paused.")
                case subcommand:
                    self._change_jobs(subcommand, jobs, options)
        except CommandError as error:
            error.args = (escape_line(str(error)),)  # the message may contain stored text
            raise
        except Error as error:
            cause = error.__cause__
            if not isinstance(cause, psycopg.Error):
                raise CommandError(escape_line(str(error))) from error
            cause.add_note(migrate_command(backend.database))
            raise CommandError(escape_line(describe(cause))) from error

    def _list(self, jobs: JobQuerySet, options: dict[str, Any]) -> None:
        rows = list(_filtered(jobs, options).order_by("-pk").values(*LIST_COLUMNS)[: options["limit"]])
        if options["json"]:
            self._print_json(rows)
            return
        for row in rows:
            task = f"{row['task_path']} on {row['queue_name']}"
            attempts = f"attempt {row['attempts']} of {row['max_attempts']}"
            error = f": {row['last_error']}" if row["last_error"] and row["status"] != Status.DONE else ""
            line = f"{row['id']:>10}  {row['status']:<9} {_status_time(row):<30}  {task}, {attempts}{error}"
            self.stdout.write(escape_line(line))
        if not rows:
            self.stderr.write("No matching jobs.")
        elif len(rows) == options["limit"]:
            self.stderr.write(f"Showing the newest {len(rows)}. Use --limit to show more.")

    def _stats(self, jobs: JobManager, options: dict[str, Any]) -> None:
        if not 1 <= options["hours"] <= MAX_HOURS:
            raise CommandError(f"--hours must be between 1 and {MAX_HOURS}, the retention period of statistics.")
        with suppress(KeyboardInterrupt):
            self._print_stats(jobs, options)
            while options["watch"]:
                time.sleep(stats.WATCH_SECONDS)
                self._print_stats(jobs, options)

    def _print_stats(self, jobs: JobManager, options: dict[str, Any]) -> None:
        found = jobs.stats(options["hours"])
        if options["watch"] and self.stdout.isatty():
            self.stdout.write(stats.CLEAR, ending="")
        if options["json"]:
            self._print_json(stats.as_json(found))
        else:
            self.stdout.write(stats.as_text(found, options["hours"]))
        self.stdout.flush()

    def _show(self, jobs: JobQuerySet, options: dict[str, Any]) -> None:
        job = _get_job(jobs, options["id"])
        attempts = list(job.failed_attempts.order_by("claim_version").values())
        if options["json"]:
            values = {field.attname: getattr(job, field.attname) for field in job._meta.concrete_fields}
            self._print_json({**values, "failed_attempts": attempts})
            return
        fields = dict(_labeled_fields(job))
        width = max(map(len, fields))
        for label, value in fields.items():
            self.stdout.write(escape_line(f"{label:>{width}}  {value}"))
        for message in filter(None, (wait_reason(job), queue_position(job), deferred_call(job))):
            self.stdout.write(f"\n{escape_line(str(message))}")
        for attempt in attempts:
            counted = "counted" if attempt["counted"] else "refunded"
            title = (
                f"Attempt {attempt['attempt']} ({attempt['outcome']}, {counted}) by {attempt['worker']}, "
                f"{attempt['started_at']} to {attempt['ended_at']}:"
            )
            self.stdout.write(f"\n{escape_line(title)}")
            self.stdout.write(escape_lines(attempt["traceback"] or attempt["message"]))

    def _change_jobs(self, subcommand: str, jobs: JobQuerySet, options: dict[str, Any]) -> None:
        chosen = _filtered(jobs, options)
        if options["ids"]:
            # No status filter, so that the summary can count skipped jobs.
            chosen = chosen.filter(pk__in=options["ids"])
        elif options["all"] or options["status"] or options["queue"] or options["task"]:
            # There may be millions of jobs in other statuses.
            chosen = chosen.filter(status__in=JOB_ACTIONS[subcommand].from_statuses)
        else:
            raise CommandError("Specify job IDs, --status, --queue, --task or --all.")
        changed: Changed = getattr(chosen, subcommand.replace("-", "_"))()
        if options["json"]:
            self._print_json({"verb": subcommand, **changed._asdict()})
        else:
            self.stdout.write(_summary(subcommand, changed, len(set(options["ids"]))))
        if changed.changed < len(set(options["ids"])):
            raise SystemExit(1)

    def _prune(self, jobs: JobQuerySet, options: dict[str, Any]) -> None:
        status = options["status"] or Status.DONE
        if status not in FINISHED:
            raise CommandError(f"Cannot prune {status} jobs. --status must be one of: {', '.join(FINISHED)}.")
        deleted = _filtered(jobs, options).prune(options["older_than"], statuses=[status])
        self._print([{"text": f"{deleted} {status} job(s) deleted.", "deleted": deleted}], options)

    def _stack(self, jobs: JobQuerySet, options: dict[str, Any]) -> None:
        job = _get_job(jobs, options["id"])
        try:
            self._print([{"text": job.stack(), "id": job.pk}], options, multiline=True)
        except NoStack as error:
            raise CommandError(str(error)) from error

    def _doctor(self, database: str, options: dict[str, Any]) -> None:
        found = doctor.examine_tasks(database) if options["tasks"] else doctor.examine(database)
        rows = [
            {
                "text": f"{problem.severity.upper():<8} {escape_line(problem.text)}\n"
                f"{'':<8} {escape_line(problem.remedy)}",
                "kind": problem.kind,
                "severity": problem.severity,
                "problem": problem.text,
                "remedy": problem.remedy,
            }
            for problem in found
        ]
        self._print(rows, options, "No problems found.", multiline=True)
        if any(problem.severity in (Severity.ERROR, Severity.WARNING) for problem in found):
            raise SystemExit(1)

    def _print(
        self, rows: list[dict[str, Any]], options: dict[str, Any], empty_message: str = "", *, multiline: bool = False
    ) -> None:
        """Print the ``text`` of each row, or all rows as JSON."""
        if options["json"]:
            self._print_json(rows)
        else:
            escape = escape_lines if multiline else escape_line
            self.stdout.write("\n".join(escape(row["text"]) for row in rows) or empty_message)

    def _print_json(self, value: Any) -> None:
        self.stdout.write(escaped_json(value, cls=DjangoJSONEncoder))


def _add_filters(parser: CommandParser) -> None:
    parser.add_argument(
        "--status",
        type=lambda name: Status.CANCELLED.value if name == "canceled" else name,
        choices=Status.values,
        metavar="STATUS",
        help=f"one of {', '.join(Status.values)}",
    )
    parser.add_argument("--queue", metavar="NAME", help="only this queue")
    parser.add_argument("--task", metavar="PATH", help="only this task, as a dotted path")


def _filtered(jobs: JobQuerySet, options: dict[str, Any]) -> JobQuerySet:
    columns = {"status": options["status"], "queue_name": options["queue"], "task_path": options["task"]}
    return jobs.filter(**{column: value for column, value in columns.items() if value is not None})


def _get_job(jobs: JobQuerySet, job_id: int) -> Job:
    job = jobs.filter(pk=job_id).first()
    if job is None:
        raise CommandError(f"There is no job {job_id}.")
    return job


def _labeled_fields(job: Job) -> Iterator[tuple[str, Any]]:
    """Yield the label and value of each field of *job* that is set. ``null`` is a valid result of a done job."""
    for field in job._meta.concrete_fields:
        value = getattr(job, field.attname)
        is_set = value is not None or (field.name == "return_value" and job.status == Status.DONE)
        if is_set and field.name not in INTERNAL_COLUMNS and (field.name, value) != ("lane_limit", UNLIMITED):
            yield (
                str(field.verbose_name),
                json.dumps(value, ensure_ascii=False) if field.name in JSON_COLUMNS else value,
            )


def _status_time(row: dict[str, Any]) -> str:
    """Return the timestamp relevant to the job's status: when it is due, was claimed or finished."""
    column = STATUS_TIME_FIELDS[row["status"]]
    return f"{TIME_LABELS[column]:<5} {row[column]:%Y-%m-%d %H:%M:%S%z}"


def _summary(subcommand: str, changed: Changed, requested: int) -> str:
    """Summarize the result of an action. *requested* is the number of jobs given by ID."""
    participle = JOB_ACTIONS[subcommand].participle
    matched = changed.changed + changed.busy + changed.skipped + changed.key_held
    if not matched and not requested:
        return f"No jobs were {participle} because none matched in an applicable status."
    parts = [f"{changed.changed} {participle}"]
    if changed.running:
        parts[0] += f" ({changed.running} of them running, being stopped)"
    if changed.busy:
        parts.append(f"{changed.busy} busy (locked by another transaction; try again)")
    if changed.skipped:
        parts.append(f"{changed.skipped} skipped (in another status)")
    if changed.key_held:
        parts.append(f"{changed.key_held} skipped (an unfinished job has the same key)")
    if requested > matched:
        parts.append(f"{requested - matched} not found")
    return ", ".join(parts)
