"""
The part of upkeep that enqueues the jobs of schedules. Any number of workers do this at the same time.

A worker that serves a tick locks the row with the schedule's progress. It writes the job and the moment of the next
tick in one transaction. So each tick has one job, even if a worker dies in between.

The row of a schedule has the definition that is in force. A worker serves it if its own code has the same definition,
or if a person has created the schedule. Workers keep the rows up to date as follows:

    the code has a schedule without a row         its row is inserted
    the row has another definition than the code  it is replaced once no live worker declares that definition
    the function of a schedule was renamed        the new name takes over once no live worker declares the old one
    no live worker declares the schedule          it retires, if this worker could import all modules with tasks

This process runs no code of the project. Its children write to the database what the code declares.
"""

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple

import psycopg

from django_pgqueue.db import schedules
from django_pgqueue.db.base import Connection, is_lock_conflict, is_privilege_missing, is_schema_missing
from django_pgqueue.db.batches import Refused, savepoint, write_isolating_errors
from django_pgqueue.db.connection import Session
from django_pgqueue.db.declarations import Declarations, delete_declaration, read_declarations
from django_pgqueue.db.reconnect import describe
from django_pgqueue.db.schedules import Adopted, Due, Plan, Poll, ScheduleState, Tick, TickResult
from django_pgqueue.schedules import Missed, Timing, first_tick_of_successor
from django_pgqueue.worker.config import WorkerConfig

logger = logging.getLogger("django_pgqueue")

LOOK_SECONDS = 1.0  # between two looks at whether a schedule was changed
IDLE_LOOK_SECONDS = 10.0  # the same while there is none
BUSY_PAUSE_SECONDS = 0.2  # after changes, and while another worker serves what is due or makes changes
LOCKED_PAUSE_SECONDS = 5.0  # before a job is inserted again whose key was locked
NOT_READY_PAUSE_SECONDS = 60.0
LIVE_WITHIN_SECONDS = 30.0  # workers report themselves every 10 s; one that has not done so for this long is gone
SERVED_AT_ONCE = 50  # ticks in one transaction, during which upkeep renews no leases
LATE = timedelta(minutes=1)  # a tick that is served later than this counts as missed
ALL_WITHIN = timedelta(days=1)  # how far back missed="all" goes


class Changes(NamedTuple):
    """
    What a worker has to write: the names of the definitions to adopt from its code, the schedules that retire, and
    those whose next tick has to be planned. *predecessors* has the schedule that a renamed one continues, by name.
    """

    adopted: list[str]
    retired: list[ScheduleState]
    planned: list[ScheduleState]
    predecessors: dict[str, ScheduleState]

    def __bool__(self) -> bool:
        return any(self)


class Scheduler:
    """For upkeep's thread, of the worker *name*."""

    def __init__(self, config: WorkerConfig, name: str, session: Session) -> None:
        self._config = config
        self._name = name
        self._session = session
        self._signs: object = None  # what the last look showed when nothing had to be changed
        self._has_declared = False  # whether a child has imported all tasks
        self._declared: dict[str, str] = {}  # the fingerprints of the schedules in this worker's code, by name
        self._served: list[int] = []  # ids of the schedules that it serves
        self._backlog: list[int] = []  # those of them that were due at the last poll, and that it has not tried since
        self._serve_at_once = SERVED_AT_ONCE
        self._busy_until: dict[int, float] = {}  # monotonic; schedules whose jobs cannot be inserted before, by id
        self._namesakes: set[str] = set()  # names that are in the log already, see `_state`
        self._has_warned = False

    def turn(self) -> float:
        """Do what has to be done now. Return the seconds until the next turn."""
        if self._config.burst:
            return float("inf")
        try:
            return self._turn()
        except psycopg.Error as error:
            if not (is_schema_missing(error) or is_privilege_missing(error)):
                raise
            if not self._has_warned:
                self._has_warned = True
                logger.warning("Schedules do not run yet; jobs do. %s", describe(error))
            return NOT_READY_PAUSE_SECONDS

    def end(self) -> None:
        """Remove the worker's declaration, because the worker ends."""
        try:
            with self._session.transaction() as connection:
                delete_declaration(connection, self._name)
        except psycopg.Error as error:
            logger.debug("What the worker has declared could not be removed: %s", error)

    def _turn(self) -> float:
        if self._backlog:  # a poll reads every schedule, so there is none between batches
            return self._serve_backlog()
        with self._session.single() as connection:
            poll = schedules.poll(connection, self._config.backend, self._served, LIVE_WITHIN_SECONDS)
        if self._has_warned:
            self._has_warned = False
            logger.info("Schedules run now.")
        if poll.versions != self._signs:
            return self._reconcile(poll)
        if poll.due_in is not None and poll.due_in <= 0:
            now = time.monotonic()
            ids = [schedule_id for schedule_id in self._served if self._busy_until.get(schedule_id, 0.0) <= now]
            with self._session.single() as connection:
                self._backlog = schedules.backlog(connection, ids)
            return self._serve_backlog()
        pause = IDLE_LOOK_SECONDS if self._has_declared and not poll.has_schedules else LOOK_SECONDS
        return pause if poll.due_in is None else min(poll.due_in, pause)

    # ---- which definitions are in force

    def _reconcile(self, poll: Poll) -> float:
        """
        Write the changes that are due. If there are none, remember which schedules this worker serves.

        Return the seconds until the next turn.
        """
        with self._session.transaction() as connection:
            states, declarations = self._state(connection)
            if not changes_to(states, declarations):
                self._has_declared = declarations.own is not None
                self._declared = declarations.own or {}
                self._served = [each.id for each in states if self._serves(each.name, each.fingerprint)]
                self._signs = poll.versions
                return 0.0
            if not schedules.try_lock(connection):
                return BUSY_PAUSE_SECONDS
            # A worker that was silent for long may come back at this moment and serve a definition that is replaced
            # here.
            schedules.lock_progress(connection, [each.id for each in states])
            states, declarations = self._state(connection)
            self._write(connection, states, changes_to(states, declarations))
        return BUSY_PAUSE_SECONDS

    def _state(self, connection: Connection) -> tuple[list[ScheduleState], Declarations]:
        backend = self._config.backend
        declarations = read_declarations(connection, backend, self._name, LIVE_WITHIN_SECONDS)
        states = schedules.states(connection, backend)
        for each in states:
            if each.fingerprint is None and each.name in (declarations.own or {}) and each.name not in self._namesakes:
                self._namesakes.add(each.name)
                logger.error(
                    "The schedule %r of the code does not run: someone has made one of that name in the admin.",
                    each.name,
                )
        return states, declarations

    def _serves(self, name: str, fingerprint: str | None) -> bool:
        return fingerprint is None or self._declared.get(name) == fingerprint

    def _write(self, connection: Connection, states: list[ScheduleState], changes: Changes) -> None:
        before = {each.name: each for each in states} | changes.predecessors
        former_names = {name: each.name for name, each in changes.predecessors.items()}
        schedules.retire(
            connection, [each.id for each in changes.retired], {old: new for new, old in former_names.items()}
        )
        adopted = schedules.adopt(connection, self._config.backend, self._name, changes.adopted, former_names)
        plans = [_plan(each, partial(_first_tick, each, before.get(each.name))) for each in adopted]
        plans += [_plan(each, partial(_timing(each).next, each.changed_at)) for each in changes.planned]
        schedules.plan(connection, plans)
        for name in changes.adopted:
            logger.info("Schedule %r is now as the code of this worker says.", name)
        for each in changes.retired:
            logger.info("Schedule %r has stopped: no worker has it in its code any more.", each.name)
        for plan in plans:
            if plan.problem:
                logger.error("Schedule %d does not run: %s", plan.schedule_id, plan.problem)

    # ---- serving

    def _serve_backlog(self) -> float:
        """Serve the next batch. Return the seconds until the next turn."""
        batch = self._backlog[: self._serve_at_once]
        del self._backlog[: len(batch)]
        return 0.0 if self._serve(batch) or self._backlog else BUSY_PAUSE_SECONDS

    def _serve(self, ids: list[int]) -> bool:
        """Serve the ticks of the schedules *ids*. Return whether there were any that no other worker is serving."""
        served: list[TickResult] = []
        with self._session.transaction() as connection:
            locked = schedules.lock_due(connection, ids, self._serve_at_once)
            due = [each for each in schedules.due(connection, locked) if self._serves(each.name, each.fingerprint)]

            def enqueue_ticks(ticks: Sequence[Tick]) -> None:
                with savepoint(connection):
                    served.extend(schedules.enqueue_ticks(connection, ticks, self._config.notify))

            try:
                refused = write_isolating_errors([tick_of(each) for each in due], enqueue_ticks)
            except psycopg.OperationalError as error:
                if not is_lock_conflict(error):
                    raise
                self._meet_lock(locked)
                return False
            if refused:
                enqueue_ticks([tick._replace(makes_job=False, problem=_text(error)) for tick, error in refused])
        self._serve_at_once = SERVED_AT_ONCE if not due else self._serve_at_once
        _log(served, refused)
        return bool(due)

    def _meet_lock(self, locked: list[int]) -> None:
        """
        Serve one schedule at a time for a while, and the one whose job cannot be made later: someone is about to
        requeue another job of that schedule, perhaps, in a transaction that is open.
        """
        if self._serve_at_once == 1:
            self._busy_until = {**self._busy_until, locked[0]: time.monotonic() + LOCKED_PAUSE_SECONDS}
        self._serve_at_once = 1


def changes_to(states: Iterable[ScheduleState], declarations: Declarations) -> Changes:
    """Return what a worker has to change so that the schedules are as live workers declare them."""
    own = declarations.own or {}
    existing = {each.name: each for each in states}
    names_of_all = {name for name, _ in declarations.all}
    adopted = {name for name, fingerprint in own.items() if _is_free(existing.get(name), fingerprint, declarations)}
    predecessors = _predecessors(existing, declarations)
    adopted -= {name for name, each in predecessors.items() if not each.is_retired and each.name in names_of_all}
    predecessors = {name: each for name, each in predecessors.items() if name in adopted}
    replaced = {each.name for each in predecessors.values()}
    retired = [
        each
        for each in existing.values()
        if declarations.own is not None
        and (declarations.is_complete or each.name in replaced)
        and not (each.fingerprint is None or each.is_retired or each.name in names_of_all)
    ]
    planned = [each for each in existing.values() if each.planned_for != each.changed_at and each.name not in adopted]
    return Changes(sorted(adopted), retired, planned, predecessors)


def _predecessors(existing: dict[str, ScheduleState], declarations: Declarations) -> dict[str, ScheduleState]:
    """Return, for each schedule that is not in force, the one that it continues after a rename or its rollback."""
    rollbacks = {(each.successor, each.name) for each in existing.values() if each.successor}
    pairs = [
        (name, existing[other])
        for other, name in declarations.renames | rollbacks
        if other in existing and other not in (declarations.own or {})
        if name not in existing or (existing[name].is_retired and not existing[other].is_retired)
    ]
    return dict(sorted(pairs, key=lambda pair: (not pair[1].is_retired, pair[1].changed_at)))  # the last one wins


def _is_free(states: ScheduleState | None, fingerprint: str, declarations: Declarations) -> bool:
    """Whether the definition with *fingerprint* should take the place of the *standing* one, if there is any."""
    if states is None:
        return True
    if states.fingerprint is None:
        return False
    if states.fingerprint == fingerprint:
        return states.is_retired
    return (states.name, states.fingerprint) not in declarations.all


def _timing(row: ScheduleState | Adopted | Due) -> Timing:
    return Timing(row.expression, row.every_seconds, row.time_zone)


def _plan(row: ScheduleState | Adopted, find: Callable[[], datetime]) -> Plan:
    """Plan the next tick, as *find* returns it, for a schedule that is on."""
    if not row.is_on:
        return Plan(row.id, row.changed_at, None)
    try:
        return Plan(row.id, row.changed_at, find())
    except ValueError as error:
        return Plan(row.id, row.changed_at, None, str(error))


def _first_tick(adopted: Adopted, before: ScheduleState | None) -> datetime:
    """Return when the *adopted* definition ticks first: what is new makes up for nothing."""
    new = _timing(adopted)
    if before is None or before.is_retired or before.next_at is None or before.planned_for != before.changed_at:
        return new.next(adopted.changed_at)
    return first_tick_of_successor(
        new, _timing(before), planned=before.next_at, last=before.last_at, now=adopted.changed_at
    )


def tick_of(due: Due) -> Tick:
    """Return what a schedule that is due has to be served now, by what it says about ticks that were missed."""
    timing = _timing(due)
    try:
        at = timing.latest(due.next_at, due.now)
        if due.missed == Missed.ALL:
            at = min(at, max(due.next_at, timing.next(due.now - ALL_WITHIN)))
        makes_job = due.missed != Missed.SKIP or due.now - at < LATE
        return Tick(due.id, at, timing.label(at), makes_job, following=timing.next(at))
    except ValueError as error:
        return Tick(due.id, due.next_at, "", makes_job=False, following=None, problem=str(error))


def _text(error: BaseException) -> str:
    return " ".join(str(error).split())


def _log(served: list[TickResult], refused: list[Refused]) -> None:
    for tick in served:
        if tick.job_id is not None:
            logger.debug("Schedule %r has made job %d.", tick.name, tick.job_id)
        elif tick.makes_job:
            logger.info("Schedule %r makes no job: that of an earlier run has not finished.", tick.name)
    for tick, error in refused:
        logger.error("The database refuses the job of schedule %d: %s", tick.schedule_id, _text(error))
