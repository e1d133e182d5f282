"""``pgqueue schedules``: list, enable, disable and run schedules."""

from typing import Any

from django.core.management.base import CommandError
from django.db.models import Q

from django_pgqueue.core.formatting import to_local_time
from django_pgqueue.core.parsing import did_you_mean
from django_pgqueue.core.text import manage_command
from django_pgqueue.models import Schedule
from django_pgqueue.models.schedules import live_job_ids, with_setup_errors

from ..arguments import as_list
from .base import Invocation, add_subcommand

FLAGS = {"on": "enable this schedule", "off": "disable this schedule", "run": "run this schedule now"}


def add_subcommands(subparsers: Any) -> None:
    parser = add_subcommand(subparsers, "schedules", manage_schedules, "list, enable, disable or run schedules")
    for flag, text in FLAGS.items():
        parser.add_argument(f"--{flag}", action="append", default=[], metavar="NAME", help=f"{text}; may be repeated")


def manage_schedules(command: Invocation) -> None:
    """Apply ``--on``, ``--off`` and ``--run``, then list the schedules, unless a run was all that was asked."""
    backend = command.backend
    stored = Schedule.objects.using(backend.database).select_related("progress")
    # Without a valid backend, a schedule would be in no list.
    unusable_ids = [each.pk for each in with_setup_errors(stored)]
    schedules = stored.filter(Q(backend=backend.alias) | Q(pk__in=unusable_ids))
    # All are looked up first, so that a misspelled name changes nothing.
    chosen = [(flag, _get(command, schedules, name)) for flag in FLAGS for name in as_list(command.options[flag])]
    job_ids: dict[str, int] = {}
    for flag, schedule in chosen:
        if flag == "run":
            job_ids[schedule.name] = _run(command, schedule)
        else:
            schedule.switch(on=flag == "on")
        if flag == "off":
            _warn_of_live_jobs(command, schedule)
    if job_ids and len(job_ids) == len(chosen) and not command.options["json"]:
        return
    command.print_rows(
        [{**_row(schedule), "enqueued_job_id": job_ids.get(schedule.name)} for schedule in schedules.order_by("name")],
        "There are no schedules. Those defined in code appear when a worker starts.",
    )


def _get(command: Invocation, schedules: Any, name: str) -> Schedule:
    named = schedules.filter(name=name)
    schedule = named.filter(backend=command.backend.alias).first() or named.first()
    if schedule is None:
        hint = did_you_mean(name, schedules.values_list("name", flat=True))
        listing = manage_command("pgqueue schedules", backend=command.backend.alias)
        raise CommandError(f"There is no schedule {name!r}.{hint} To list schedules, run: {listing}")
    return schedule


def _warn_of_live_jobs(command: Invocation, schedule: Schedule) -> None:
    if ids := live_job_ids([schedule]):
        cancel = manage_command("pgqueue cancel", *ids, backend=command.backend.alias)
        jobs = f"the unfinished job {ids[0]}" if len(ids) == 1 else f"{len(ids)} unfinished jobs"
        them = "it" if len(ids) == 1 else "them"
        command.note(f"Warning: Disabling {schedule.name!r} doesn't affect {jobs}. To stop {them}, run: {cancel}")


def _run(command: Invocation, schedule: Schedule) -> int:
    try:
        job = schedule.run_now()
    except ValueError as error:
        raise CommandError(str(error)) from error
    if not job.is_new:
        raise CommandError(f"Schedule {schedule.name!r} was not run because job {job.id} has not finished yet.")
    if not command.options["json"]:
        command.print(f"Enqueued job {job.id} for {schedule.name!r}.")
    if schedule.retired_at is not None:
        command.note(f"{schedule.name!r} was removed from the code. The job can run only if its task still exists.")
    return job.id


def _row(schedule: Schedule) -> dict[str, Any]:
    progress = schedule.known_progress
    runs = schedule.next_runs(1)
    state = "on" if schedule.is_enabled else "off"
    if schedule.retired_at is not None:
        state = "retired"
    elif schedule.problem:
        state = "problem"
    next_run = runs[0].isoformat(timespec="seconds") if runs else ""
    local_run = to_local_time(runs[0]).isoformat(timespec="seconds") if runs else ""
    reason = f". Cannot run: {schedule.masked_call.scrub(schedule.problem)}" if state == "problem" else ""
    return {
        "text": f"{state:<8} {local_run:<25} {schedule.name}: {schedule.timing.words}{reason}",
        "name": schedule.name,
        "state": state,
        "runs": schedule.timing.words,
        "next": next_run,
        "last_job_id": None if progress is None else progress.last_job_id,
        "problem": schedule.problem,
    }
