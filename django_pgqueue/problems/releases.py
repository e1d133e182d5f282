"""
Detect workers of an earlier release that would run jobs incorrectly.

They ignore the job columns that were added since, and they don't load middleware. The database can't keep such jobs
from them: their claims would keep picking the same rows, and never reach the jobs behind those.
"""

from collections.abc import Iterator, Sequence

from django.utils.translation import gettext, ngettext

from django_pgqueue.db.base import Connection
from django_pgqueue.db.monitoring import waiting_jobs
from django_pgqueue.db.monitoring.heartbeats import ReportedWorker
from django_pgqueue.db.scan import scan_queues

from .problem import Problem, Severity, names
from .scope import Scope, serves
from .workers import WORKERS_PAGE


def outdated_workers(
    connection: Connection, scope: Scope, live: Sequence[ReportedWorker], *, has_middleware: bool
) -> Iterator[Problem]:
    """Yield a problem if any of the *live* workers ignores a feature in use. If all are current, run no query."""
    outdated = [worker for worker in live if worker.is_outdated]
    if not outdated:
        return
    if has_middleware:
        yield _problem(outdated, gettext("Jobs run there without the MIDDLEWARE in your settings."))
        return
    ranges = [each for each in scan_queues(connection) if any(serves(worker, each.queue_name) for worker in outdated)]
    for job in waiting_jobs.jobs_with_new_features(connection, scope.backend, ranges, live):
        if affected := [worker for worker in outdated if serves(worker, job.queue_name)]:
            yield _problem(affected, _consequence(job.column) % {"job": job.id})
            return


def _consequence(column: str) -> str:
    return {
        "expires_at": gettext("Jobs such as %(job)s run there even after they have expired."),
        "arg_types": gettext("Jobs such as %(job)s receive strings there instead of UUIDs, dates and decimals."),
        "timeout": gettext("Jobs such as %(job)s run there without their timeout."),
        "max_refunds": gettext("Jobs such as %(job)s may run there more often than they allow."),
        "metadata": gettext("Jobs such as %(job)s run there without their metadata."),
        "dependency_wait": gettext("Jobs such as %(job)s stay blocked even after their dependencies have finished."),
    }[column]


def _problem(workers: Sequence[ReportedWorker], consequence: str) -> Problem:
    text = ngettext(
        "Worker %(workers)s runs an earlier release of django_pgqueue.",
        "Workers %(workers)s run an earlier release of django_pgqueue.",
        len(workers),
    ) % {"workers": names(sorted(worker.name for worker in workers))}
    remedy = gettext("Stop these workers now, and replace them with workers of the current release.")
    return Problem("outdated_worker", Severity.ERROR, f"{text} {consequence}", remedy, WORKERS_PAGE)
