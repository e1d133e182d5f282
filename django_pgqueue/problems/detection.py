"""Run every problem check against one database, in a short transaction with strict timeouts."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import islice

from django.db import OperationalError, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils.translation import gettext

from django_pgqueue.core import conf
from django_pgqueue.core.backends import our_backends
from django_pgqueue.db import effects, health, paused_tasks
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL, Connection, execute, is_lock_conflict
from django_pgqueue.db.dependencies import reports
from django_pgqueue.db.locks import table_lockers
from django_pgqueue.db.paused_queues import pauses
from django_pgqueue.models import Job, Schedule
from django_pgqueue.models.databases import jobs_database
from django_pgqueue.models.pauses import unacknowledged_workers
from django_pgqueue.models.schedules import SETUP_REMEDY, with_setup_errors

from . import blocked_jobs, jobs, locks, maintenance, overrides, releases, tasks, workers
from .facts import HUNG_AFTER_SECONDS, JobFacts
from .problem import Problem, Severity, incomplete_check
from .scope import Scope, schedule_tolerance, serves

TIMEOUTS_SQL = "SET LOCAL lock_timeout = '500ms'; SET LOCAL statement_timeout = '3s'"
ACKNOWLEDGE_SECONDS = 10.0  # Workers poll for pauses every two seconds.
SHOWN_SCHEDULES = 100
RECENT_SECONDS = 3_600.0  # older failures and lost workers are not reported


def find_problems(using: str | None = None) -> list[Problem]:
    """
    Return the current problems with jobs and workers, most severe first, in the active language.

    *using* is an alias in DATABASES, or ``None`` for the database that stores the jobs. The list is never empty:
    without errors or warnings, it contains an ``all_well`` or ``first_steps`` entry, or ``incomplete_check`` if a check
    had to stop early. If the tables stay locked for half a second, it contains only a ``locked_tables`` entry.
    Example::

        for problem in find_problems():
            print(problem.severity, problem.text, problem.remedy)
    """
    return detect_problems(using or jobs_database(Job), counted={})


def detect_problems(alias: str, counted: Mapping[str, int]) -> list[Problem]:
    """Like `find_problems`, but reuse the due job counts in *counted*, which is keyed by queue name."""
    try:
        with read_transaction(alias) as connection:
            problems = _run_checks(connection, alias, counted)
    except OperationalError as error:
        if not is_lock_conflict(error):
            raise
        return [locked_tables(alias)]
    order = list(Severity)
    return sorted(problems, key=lambda problem: order.index(problem.severity))


def locked_tables(alias: str) -> Problem:
    """Return a problem that names the session locking the job tables."""
    with read_transaction(alias) as connection:
        return locks.locked_tables(table_lockers(connection))


def _paused_tasks(connection: Connection, alias: str, backend: str) -> list[Problem]:
    active = paused_tasks.pauses(connection)
    found = [tasks.paused_task(pause, backend) for pause in active]
    for path in dict.fromkeys(pause.task_path for pause in active):
        if names := unacknowledged_workers(alias, path, after_seconds=ACKNOWLEDGE_SECONDS):
            found.append(tasks.ignored_pause(path, names))
    return found


def _run_checks(connection: Connection, alias: str, counted: Mapping[str, int]) -> list[Problem]:
    reported = health.reported_workers(connection)
    unusable = {each.pk: each for each in with_setup_errors(Schedule.objects.using(alias).filter(is_enabled=True))}
    found = [
        jobs.unusable_schedule(each.name, each.setup_error, str(SETUP_REMEDY))
        for each in islice(unusable.values(), SHOWN_SCHEDULES)
    ]
    backend_alias = next((backend.alias for backend in our_backends() if backend.uses_database(alias)), "default")
    found += _paused_tasks(connection, alias, backend_alias)
    if notices := list(overrides.overridden_limits(connection, backend_alias)):
        found += [*notices, *overrides.ignoring_workers(alias)]
    if not reported and health.is_unused(connection):
        return found if unusable else [*found, workers.first_steps()]
    all_live: list[health.ReportedWorker] = []
    unchecked: list[object] = []
    unscheduled: list[str] = []
    for backend in our_backends():
        if backend.uses_database(alias) and not conf.problems(backend.options):  # left to the system checks
            scope = Scope.for_backend(backend)
            live = scope.live_workers(reported)
            paused = pauses(connection, backend.alias)
            all_live += live
            facts = JobFacts.read(connection, scope, live, paused, counted)
            found += queue_problems(scope, live, facts)
            work = maintenance.MaintenanceFacts.read(connection, scope, live)
            found += maintenance.failing_routines(live)
            found += [each for each in map(maintenance.overdue_work, work.overdue) if each not in found]
            unchecked += [*facts.unchecked, *([gettext("overdue pruning")] if work.is_partial else [])]
            found += [jobs.paused_queue(pause, backend.alias) for pause in paused if not pause.is_outage]
            if not backend.settings.run_schedules:
                unscheduled.append(backend.alias)
                found.append(jobs.schedules_off(backend.alias))
            found += workers.blocked_event_loops(live)
            found += workers.drained_workers(live)
            found += releases.outdated_workers(
                connection, scope, live, has_middleware=bool(backend.settings.middleware)
            )
    for worker in reported:
        if not (worker.is_alive or worker.has_stopped) and worker.seconds_since_seen < RECENT_SECONDS:
            found.append(workers.lost_worker(worker, health.count_running_of(connection, worker)))
    found += workers.missed_runs(reported)
    failing = health.failing_tasks(connection, RECENT_SECONDS)
    found += tasks.failing_tasks(failing)
    found += tasks.long_jobs(health.long_jobs(connection, HUNG_AFTER_SECONDS))
    found += jobs.unanswered_effects(effects.unanswered(connection), alias)
    stuck = reports.stuck(connection, blocked_jobs.COUNTED_DEPENDENTS)
    found += blocked_jobs.stuck_dependents(stuck.ids, backend_alias)
    for schedule in health.failing_schedules(connection, schedule_tolerance(all_live), unscheduled):
        if schedule.id not in unusable:
            found.append(jobs.failing_schedule(schedule))
    if not any(task.dead_letters for task in failing):
        count, last_at = health.dead_letters(connection)
        if last_at is not None:
            found.append(tasks.dead_letters(count, last_at))
    if stuck.is_partial and not stuck.ids:
        unchecked.append(gettext("failed dependencies"))
    if not failing and health.has_unsearched_failures(connection, RECENT_SECONDS):
        unchecked.append(gettext("failing tasks"))
    if unchecked:
        found.append(incomplete_check(list(dict.fromkeys(unchecked))))
    elif all(problem.severity == Severity.INFO for problem in found):
        found.append(_all_well({problem.kind for problem in found}, all_live))
    return found


def _all_well(kinds: set[str], live: list[health.ReportedWorker]) -> Problem:
    if "paused_task" in kinds:
        return tasks.only_paused()
    return overrides.only_paused() if "paused_group" in kinds else workers.no_problems(live)


def queue_problems(scope: Scope, live: list[health.ReportedWorker], facts: JobFacts) -> Iterator[Problem]:
    """Yield the problems with the *live* workers and with the queues in *scope*."""
    if not live:
        yield workers.no_workers(scope)
    else:
        yield from workers.unserved_queues(scope, live, facts.due, facts.counts)
    yield from workers.stuck_loops(scope, live)
    yield from map(jobs.outage, facts.outages)
    yield from jobs.refused(facts.refused)
    yield from locks.blocked_workers(live, facts.running, facts.waits)
    yield from jobs.busy_workers(scope, live, facts)
    served = [
        queue_range for queue_range in facts.due if any(serves(worker, queue_range.queue_name) for worker in live)
    ]
    yield from jobs.late_queues(scope, live, served, facts.counts)
    if facts.unknown is not None:
        yield tasks.unknown_task(facts.unknown, scope.backend)
    yield from blocked_jobs.stalled_groups(facts.stalled, scope.backend)


@contextmanager
def read_transaction(alias: str) -> Iterator[BaseDatabaseWrapper]:
    """Open a transaction with short timeouts and planner settings. It rolls back to restore the caller's."""
    with transaction.atomic(using=alias):
        connection = connections[alias]
        execute(connection, f"{TIMEOUTS_SQL}; {PLANNER_SETTINGS_SQL}")
        yield connection
        transaction.set_rollback(True, using=alias)
