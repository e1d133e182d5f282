"""
Problems after the database clock was set back, which leaves the times that it wrote before in the future.

Workers don't correct those times, because they can't tell which reading of the clock is right.
"""

from collections.abc import Iterator, Sequence

from django.utils.translation import gettext

from django_pgqueue.core.formatting import format_duration
from django_pgqueue.core.text import manage_command, with_python
from django_pgqueue.db import schedules
from django_pgqueue.db.base import Connection
from django_pgqueue.db.monitoring import heartbeats
from django_pgqueue.db.monitoring.heartbeats import ReportedWorker
from django_pgqueue.db.monitoring.waiting_jobs import FutureJob

from .kinds import Kind
from .problem import SHOWN_NAMES, Link, Problem, Severity, jobs_page, quoted
from .scope import Scope
from .workers import WORKERS_PAGE


def future_times(connection: Connection, scope: Scope, reported: Sequence[ReportedWorker]) -> Iterator[Problem]:
    """Yield a problem for the schedules and the *reported* workers in *scope* whose times are in the future."""
    if scope.runs_schedules:
        waiting = schedules.waiting_for_clock(connection, scope.backend, sorted(scope.requested_queues))
        for schedule in waiting[:SHOWN_NAMES]:
            yield _future_schedule(schedule, scope.backend)
    for worker in reported:
        if worker.is_ahead_of_clock and not worker.has_stopped and worker.backend == scope.backend:
            yield _future_heartbeat(worker, has_jobs=heartbeats.count_running_of(connection, worker) > 0)


def future_job(job: FutureJob) -> Problem:
    text = gettext("The database clock was set back, so jobs such as %(job)s will start at least %(time)s late.") % {
        "job": job.id,
        "time": format_duration(job.seconds_ahead),
    }
    return Problem(Kind.FUTURE_TIME, Severity.ERROR, text, _see_manual(), jobs_page(q=f"#{job.id}"))


def _future_schedule(schedule: schedules.ScheduleState, backend: str) -> Problem:
    text = gettext("The database clock was set back, so schedule %(schedule)s will not run for at least %(time)s.") % {
        "schedule": quoted(schedule.name),
        "time": format_duration(schedule.seconds_ahead),
    }
    remedy = gettext("If it may repeat the runs that took place too early, run %(off)s and then %(on)s") % {
        "off": with_python(manage_command("pgqueue schedules", off=schedule.name, backend=backend)),
        "on": with_python(manage_command("pgqueue schedules", on=schedule.name, backend=backend)),
    }
    return Problem(Kind.FUTURE_TIME, Severity.ERROR, text, remedy, Link("django_pgqueue_schedule_changelist", {}))


def _future_heartbeat(worker: ReportedWorker, *, has_jobs: bool) -> Problem:
    text = gettext(
        "The database clock was set back, and the last heartbeat of worker %(worker)s is %(time)s in the future. "
        "If it has died, its jobs are not recovered until then."
    ) % {"worker": worker.name, "time": format_duration(-worker.seconds_since_seen)}
    return Problem(
        Kind.FUTURE_TIME, Severity.ERROR if has_jobs else Severity.WARNING, text, _see_manual(), WORKERS_PAGE
    )


def _see_manual() -> str:
    return gettext("Follow “Clock changes” in the manual.")
