"""
Health checks: whether jobs are being run, as far as the database tells.

`run_checks` returns the checks below. One that fails says what is wrong and what to do, in the words of `problems`. The
answer takes at most ANSWER_SECONDS, also if the database is away or its tables are locked.

    database   the database answers, and has the tables
    paused     which queues people have paused; this is never wrong, and their jobs do not wait
    workers    every queue has a live worker that serves it
    loops      the control loops of all live workers are turning
    jobs       no job has been available for too long, has a task that no worker knows, waits for a worker whose slots
               all hang or for the end of an outage, or has a row that the database refuses to write
"""

import os
import threading
from collections.abc import Iterator
from contextlib import closing
from operator import attrgetter
from queue import Empty, SimpleQueue
from typing import NamedTuple

import psycopg

from django_pgqueue.core.formatting import capped, format_count
from django_pgqueue.db import health
from django_pgqueue.db.base import is_lock_conflict
from django_pgqueue.db.connection import Session
from django_pgqueue.db.health import ReportedWorker
from django_pgqueue.db.locks import table_lockers
from django_pgqueue.db.paused_queues import Pause, pauses
from django_pgqueue.db.reconnect import describe
from django_pgqueue.problems.detection import problems_of
from django_pgqueue.problems.facts import NO_JOBS, JobFacts
from django_pgqueue.problems.locks import holder_text
from django_pgqueue.problems.problem import Problem, Severity
from django_pgqueue.problems.scope import MAX_WAIT_SECONDS as MAX_WAIT_SECONDS
from django_pgqueue.problems.scope import Scope as Scope
from django_pgqueue.problems.workers import loop_turns

# Which problems let a check fail.
KINDS = {
    "workers": {"no_worker", "unserved_queue"},
    "loops": {"stuck_loop"},
    "jobs": {"outage", "refused_job", "busy_worker", "blocked_worker", "standing_lane", "late_queue", "unknown_task"},
}
STATEMENT_SECONDS = 3.0
ANSWER_SECONDS = 15.0  # for all checks together, because a network that swallows packets never answers


class Check(NamedTuple):
    """The answer to one question. *ok* says whether all is well."""

    name: str
    ok: bool
    message: str


class _Facts(NamedTuple):
    """What the database has said, or the *error* that it met instead."""

    error: psycopg.Error | None = None
    workers: list[ReportedWorker] = []
    pauses: list[Pause] = []
    jobs: JobFacts | psycopg.Error = NO_JOBS
    locked_by: str = ""


def run_checks(scope: Scope) -> list[Check]:
    """Return the checks, within ANSWER_SECONDS. If the database is away, that is the only one."""
    answers: SimpleQueue[_Facts | BaseException] = SimpleQueue()

    def answer() -> None:
        try:
            answers.put(_read(scope))
        except BaseException as error:  # look() raises it
            answers.put(error)

    # A daemon, because a thread that waits for a dead network ends only with the process.
    threading.Thread(target=answer, name="pgqueue-health", daemon=True).start()
    try:
        found = answers.get(timeout=ANSWER_SECONDS)
    except Empty:
        return [Check("database", False, f"The database did not respond within {ANSWER_SECONDS:.0f} s.")]
    if isinstance(found, BaseException):
        raise found
    return list(_checks(scope, found))  # here, because each thread has its own language


def _read(scope: Scope) -> _Facts:
    """Return what the database says. The parts that cannot be read are errors."""
    with closing(Session(scope.database, f"pgqueue health {os.getpid()}", writes=False)) as session:
        try:
            with session.transaction(STATEMENT_SECONDS) as connection:
                workers = scope.workers_among(health.reported_workers(connection))
        except psycopg.Error as error:
            return _Facts(error, locked_by=_locked_by(session, error))
        if scope.hostname is not None:
            return _Facts(None, workers)
        held_back = _pauses(scope, session)
        try:
            with session.transaction(STATEMENT_SECONDS) as connection:
                return _Facts(None, workers, held_back, JobFacts.read(connection, scope, held_back, counted={}))
        except psycopg.Error as error:
            return _Facts(None, workers, held_back, error, _locked_by(session, error))


def _locked_by(session: Session, error: psycopg.Error) -> str:
    """Return who locks the tables, if *error* comes from that and it can be seen."""
    if not is_lock_conflict(error):
        return ""
    try:
        with session.transaction(STATEMENT_SECONDS) as connection:
            return ", ".join(map(holder_text, table_lockers(connection)))
    except psycopg.Error:
        return ""


def _pauses(scope: Scope, session: Session) -> list[Pause]:
    """Return the pauses that the question is about; none if they cannot be read, as before ``migrate`` has run."""
    try:
        with session.transaction(STATEMENT_SECONDS) as connection:
            return [pause for pause in pauses(connection, scope.backend) if scope.is_about(pause.queue_name)]
    except psycopg.Error:
        return []


def _checks(scope: Scope, facts: _Facts) -> Iterator[Check]:
    if facts.error is not None:
        yield Check("database", False, _reason(facts.error, facts.locked_by))
        return
    yield Check("database", True, "The database is reachable.")
    for pause in facts.pauses:
        if not pause.is_outage:
            yield Check("paused", True, f"The queue {pause}.")
    jobs = facts.jobs if isinstance(facts.jobs, JobFacts) else NO_JOBS
    found = list(problems_of(scope, facts.workers, jobs))
    yield _check("workers", found, _live(facts.workers))
    if turns := loop_turns(scope, facts.workers):
        yield _check("loops", found, f"Every control loop ran within the last {max(turns)[0]:.0f} s.")
    if isinstance(facts.jobs, psycopg.Error):
        yield Check("jobs", False, f"Could not check the waiting jobs. {_reason(facts.jobs, facts.locked_by)}")
    elif scope.hostname is None:
        yield _check("jobs", found, _oldest(jobs))


def _check(name: str, problems: list[Problem], well: str) -> Check:
    """Return the check *name*: it fails with the first of *problems* that are its own, or says that all is *well*."""
    for problem in problems:
        if problem.kind in KINDS[name] and problem.severity == Severity.ERROR:
            return Check(name, False, f"{problem.text} {problem.remedy}")
    return Check(name, True, well)


def _live(workers: list[ReportedWorker]) -> str:
    count = "1 live worker" if len(workers) == 1 else f"{len(workers)} live workers"
    return f"{count}, and every queue is served."


def _oldest(jobs: JobFacts) -> str:
    blocked = ""
    if jobs.blocked:
        count = (
            "1 job is" if jobs.blocked == 1 else f"{format_count(capped(jobs.blocked, health.COUNT_LIMIT))} jobs are"
        )
        blocked = f" {count} blocked by an order key or a limit."
    if not jobs.due:
        return f"No jobs are ready to run.{blocked}" if blocked else "No jobs are waiting."
    oldest = min(jobs.due, key=attrgetter("due_in"))
    return (
        f"The oldest due job, {oldest.first_id} in queue {oldest.queue_name!r}, has been waiting for "
        f"{-oldest.due_in:.0f} s.{blocked}"
    )


def _reason(error: psycopg.Error, locked_by: str) -> str:
    if locked_by:
        return f"The job tables are locked by {locked_by}."
    if is_lock_conflict(error):
        text = " ".join(str(error).split())
        return f"The job tables are locked, or the database is overloaded ({text})."
    return describe(error)
