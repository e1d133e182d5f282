"""Problems with locks: blocked tasks and sessions, and locked job tables."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from django.utils.translation import gettext, ngettext

from django_pgqueue.core.formatting import format_duration
from django_pgqueue.core.names import owner_prefix, task_session
from django_pgqueue.db.monitoring.heartbeats import ReportedWorker
from django_pgqueue.db.monitoring.locks import Session, Wait
from django_pgqueue.db.monitoring.running_jobs import LongRunning

from .kinds import Kind
from .problem import Problem, Severity, jobs_page, quoted


def blocked_workers(
    workers: Sequence[ReportedWorker], running: Sequence[LongRunning], waits: Sequence[Wait]
) -> Iterator[Problem]:
    """Yield a problem for each worker with tasks in a long lock wait, and for any other waiting sessions."""
    for wait in waits:
        others = len(wait.waiting)
        for worker in workers:
            groups = [group for group in running if group.claimed_by.startswith(owner_prefix(worker.name))]
            names = {task_session(group.claimed_by) for group in groups}
            count = sum(name in names for name in wait.waiting)
            if count:
                others -= count
                yield _blocked_worker(worker, groups, count, wait)
        if others:
            text = ngettext(
                "%(count)s session has been waiting %(time)s for a lock held by %(holder)s.",
                "%(count)s sessions have been waiting up to %(time)s for a lock held by %(holder)s.",
                others,
            ) % {"count": others, "time": format_duration(wait.seconds), "holder": describe_session(wait.holder)}
            yield _with_remedy(Problem(Kind.BLOCKED_SESSION, Severity.WARNING, text), wait.holder)


def _blocked_worker(worker: ReportedWorker, groups: Sequence[LongRunning], count: int, wait: Wait) -> Problem:
    values = {
        "slots": worker.concurrency,
        "worker": worker.name,
        "count": count,
        "time": format_duration(wait.seconds),
        "holder": describe_session(wait.holder),
    }
    if sum(group.jobs for group in groups) >= worker.concurrency:
        values["time"] = format_duration(min(group.seconds for group in groups))
        severity = Severity.ERROR
        text = gettext(
            "All %(slots)s slots of worker %(worker)s have been busy for %(time)s; %(count)s of them are waiting for "
            "a lock held by %(holder)s."
        )
    else:
        severity = Severity.WARNING
        text = gettext(
            "%(count)s of the %(slots)s slots of worker %(worker)s have been waiting %(time)s for a lock held by "
            "%(holder)s."
        )
    problem = Problem(Kind.BLOCKED_WORKER, severity, text % values, link=jobs_page(status="running"))
    return _with_remedy(problem, wait.holder)


def locked_tables(holders: Sequence[Session]) -> Problem:
    """Return a problem for unreadable job tables, naming the first of the lock *holders* if any is known."""
    if not holders:
        return Problem(
            Kind.LOCKED_TABLES,
            Severity.ERROR,
            gettext("A query on the job tables timed out. The tables are locked, or the database is overloaded."),
            gettext("Try again shortly."),
        )
    text = gettext("The job tables are locked by %(holder)s.") % {"holder": describe_session(holders[0])}
    remedy = gettext("If a migration is running, wait for it to finish; jobs resume automatically.")
    return _with_remedy(Problem(Kind.LOCKED_TABLES, Severity.ERROR, text, remedy), holders[0])


def describe_session(session: Session) -> str:
    """Describe a session by process ID, state, age and application name."""
    if not session.pid:
        return gettext("a prepared transaction")
    if session.state is None:
        state = gettext("state not visible to this role")
    elif session.seconds is None:
        state = session.state
    else:
        state = gettext("%(state)s for %(time)s") % {"state": session.state, "time": format_duration(session.seconds)}
    return gettext("session %(pid)s (%(state)s, application %(name)s)") % {
        "pid": session.pid,
        "state": state,
        "name": quoted(session.application_name),
    }


def _with_remedy(problem: Problem, holder: Session) -> Problem:
    """Add to the remedy of *problem* how to free the lock of *holder*."""
    before = problem.remedy and f"{problem.remedy} "
    if not holder.pid:
        return replace(problem, remedy=before + gettext("Find it in pg_prepared_xacts, and commit it or roll it back."))
    remedy = before + gettext("If the session is not needed, terminate it: %(command)s")
    return replace(problem, remedy=remedy).with_command(f"SELECT pg_terminate_backend({holder.pid})")
