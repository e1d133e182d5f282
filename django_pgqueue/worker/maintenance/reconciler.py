"""
Make the stored schedules match what the live workers declare, and plan the next tick of those that have changed.

A schedule's row holds its active definition. A worker *serves* a schedule if its own code has the same definition, or
if an operator created the schedule. Workers reconcile the rows with their code:

    the code has a schedule with no row      the row is inserted
    the row's definition differs             it is replaced once no live worker declares it
    the schedule's function was renamed      the new name takes over once no live worker declares the old one
    no live worker declares the schedule     it is retired, provided this worker could import all task modules

The supervisor runs no project code. Its children write the code's declarations to the database. `scheduler` turns the
planned ticks into jobs.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from datetime import datetime, timedelta
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from django_pgqueue.core import clock
from django_pgqueue.db import schedules
from django_pgqueue.db.base import Connection
from django_pgqueue.db.client.connection import Session
from django_pgqueue.db.declarations import Declarations, read_declarations
from django_pgqueue.db.schedules import Adopted, Due, Plan, Poll, ScheduleState, Tick
from django_pgqueue.db.workers import SILENT_AFTER_SECONDS
from django_pgqueue.schedules import Timing, first_tick_of_successor
from django_pgqueue.worker.config import WorkerConfig

logger = logging.getLogger("django_pgqueue")

MAX_POLL_GAP = timedelta(seconds=15)  # more time between two polls suggests a clock change or an outage
BUSY_PAUSE_SECONDS = 0.2  # after changes, and while another worker is enqueuing or reconciling


class Changes(NamedTuple):
    """
    The writes needed to reconcile the schedules with this worker's code.

    *adopted* names the definitions to copy from the code. *retired* schedules stop, and *planned* ones need their next
    tick computed. *predecessors* maps the name of a renamed schedule to the schedule that it continues.
    """

    adopted: list[str]
    retired: list[ScheduleState]
    planned: list[ScheduleState]
    predecessors: dict[str, ScheduleState]


class Reconciled(Enum):
    """What was up to date after the last step, among the schedules that it saw."""

    NOTHING = auto()  # or the step did something else
    DEFINITIONS = auto()  # so the worker knows which schedules it serves, but another is planning their ticks
    EVERYTHING = auto()


class Reconciler:
    """Reconcile the schedules on behalf of the worker *name*, and know which of them it serves."""

    def __init__(self, config: WorkerConfig, name: str, session: Session) -> None:
        # As of the last time that the rows matched them.
        self.declarations = Declarations(all=set(), own=None, is_complete=True, renames=set())
        self.served_ids: list[int] = []
        self._config = config
        self._name = name
        self._session = session
        self._versions: object = None  # Poll.versions as of the last time that nothing needed reconciling
        self._reconciled = Reconciled.NOTHING  # by the last `step`
        self._polled_at: datetime | None = None  # by the database clock
        self._future_heartbeat: str | None = None  # as of that poll
        self._heartbeats_due_at: float | None = None  # monotonic; while this is set, no worker counts as dead
        self._logged_conflicts: set[str] = set()  # the names that `_log_name_conflicts` has already logged
        self._waiting_for_clock: set[int] = set()  # the schedules that `_log_clock_waits` has already logged

    @property
    def has_declared(self) -> bool:
        """Whether a child has imported the tasks and declared their schedules."""
        return self.declarations.own is not None

    def serves(self, row: ScheduleState | Due) -> bool:
        own = self.declarations.own or {}
        return self._config.run_schedules and row.fingerprint in (None, own.get(row.name))

    def poll(self, ids: list[int]) -> Poll:
        """Look for changes, and for the time at which the first of the schedules *ids* is due."""
        with self._session.single() as connection:
            poll = schedules.poll(connection, self._config.backend, ids)
        if self._polled_at is not None and poll.now < self._polled_at:
            self._versions = None  # The clock was set back. Reconciling logs the schedules that are affected.
        self._await_heartbeats(poll)
        self._polled_at, self._future_heartbeat = poll.now, poll.future_heartbeat
        return poll

    def _await_heartbeats(self, poll: Poll) -> None:
        """After a clock change or an outage, live workers seem dead. Keep their definitions until they can report."""
        has_gap = self._polled_at is not None and poll.now - self._polled_at > MAX_POLL_GAP
        if has_gap or poll.future_heartbeat not in (None, self._future_heartbeat):
            self._heartbeats_due_at = clock.now() + SILENT_AFTER_SECONDS
        elif self._heartbeats_due_at is not None and clock.now() > self._heartbeats_due_at:
            self._heartbeats_due_at = None
            self._versions = None  # Reconcile again, without the workers that are still silent.

    def step(self, poll: Poll, yields_after: Collection[Reconciled]) -> float | None:
        """
        Reconcile, and return the seconds until the next step.

        Do nothing and return ``None``, so that the caller can enqueue, if no schedule has changed or if the previous
        step ended in one of the states *yields_after*.
        """
        last, self._reconciled = self._reconciled, Reconciled.NOTHING
        return None if poll.versions == self._versions or last in yields_after else self._reconcile(poll)

    def _reconcile(self, poll: Poll) -> float:
        with self._session.transaction() as connection:
            states, declarations = self._read(connection)
            changes = changes_to(states, declarations)
            if changes.adopted or changes.retired:
                if schedules.try_lock(connection):
                    self._redefine(connection, states)
                return BUSY_PAUSE_SECONDS
            self._reconciled, self.declarations = Reconciled.DEFINITIONS, declarations
            self.served_ids = [each.id for each in states if self.serves(each)]
            if not changes.planned:
                self._reconciled, self._versions = Reconciled.EVERYTHING, poll.versions
                self._log_clock_waits(states)
                return 0.0
            if not schedules.try_lock(connection):
                return BUSY_PAUSE_SECONDS
            self._plan_again(connection, {each.id for each in changes.planned})
        self._reconciled = Reconciled.EVERYTHING
        return BUSY_PAUSE_SECONDS

    def _redefine(self, connection: Connection, states: list[ScheduleState]) -> None:
        # A worker that was presumed dead may come back right now and serve a definition that is being replaced.
        schedules.lock_progress(connection, [each.id for each in states])
        states, declarations = self._read(connection)
        self._write(connection, states, changes_to(states, declarations))

    def _plan_again(self, connection: Connection, ids: set[int]) -> None:
        """Plan the next ticks of the schedules *ids*. The others stay unlocked, so that workers can enqueue theirs."""
        schedules.lock_progress(connection, list(ids))
        states, declarations = self._read(connection)
        planned = [each for each in changes_to(states, declarations).planned if each.id in ids]
        self._write(connection, states, Changes(adopted=[], retired=[], planned=planned, predecessors={}))

    def _read(self, connection: Connection) -> tuple[list[ScheduleState], Declarations]:
        backend = self._config.backend
        awaits_heartbeats = self._heartbeats_due_at is not None
        declarations = read_declarations(connection, backend, self._name, includes_silent=awaits_heartbeats)
        states = schedules.states(connection, backend)
        self._log_name_conflicts(states, declarations)
        return states, declarations

    def _log_name_conflicts(self, states: list[ScheduleState], declarations: Declarations) -> None:
        for each in states:
            has_conflict = each.fingerprint is None and each.name in (declarations.own or {})
            if has_conflict and each.name not in self._logged_conflicts:
                self._logged_conflicts.add(each.name)
                logger.error(
                    "Schedule %r is declared in code but does not run: a schedule created in the admin has that name.",
                    each.name,
                )

    def _log_clock_waits(self, states: list[ScheduleState]) -> None:
        waiting = [each for each in states if each.waits_for_clock and self.serves(each)]
        for each in waiting:
            if each.id not in self._waiting_for_clock:
                logger.warning(
                    "The database clock was set back, so schedule %r waits until %s. Run 'manage.py pgqueue doctor'.",
                    each.name,
                    each.next_at,
                )
        self._waiting_for_clock = {each.id for each in waiting}

    def _write(self, connection: Connection, states: list[ScheduleState], changes: Changes) -> None:
        before = {each.name: each for each in states} | changes.predecessors
        former_names = {name: each.name for name, each in changes.predecessors.items()}
        schedules.retire(
            connection, [each.id for each in changes.retired], {old: new for new, old in former_names.items()}
        )
        adopted = schedules.adopt(connection, self._config.backend, self._name, changes.adopted, former_names)
        plans = [_plan(each, partial(_first_tick, each, before.get(each.name))) for each in adopted]
        plans += [_plan(each, partial(_next_tick, each)) for each in changes.planned]
        schedules.plan(connection, plans)
        for name in changes.adopted:
            logger.info("Schedule %r now uses the definition in this worker's code.", name)
        for each in changes.retired:
            logger.info("Schedule %r was retired: no worker declares it any more.", each.name)
        log_problems([*states, *adopted], plans)


def changes_to(states: Iterable[ScheduleState], declarations: Declarations) -> Changes:
    """Return the changes that make the schedules match what the live workers declare."""
    own = declarations.own or {}
    existing = {each.name: each for each in states}
    declared_names = {name for name, _ in declarations.all}
    adopted = {
        name for name, fingerprint in own.items() if _should_adopt(existing.get(name), fingerprint, declarations)
    }
    predecessors = _predecessors(existing, declarations)
    # A renamed schedule waits while a live worker still runs it under its former name.
    adopted -= {name for name, each in predecessors.items() if not each.is_retired and each.name in declared_names}
    predecessors = {name: each for name, each in predecessors.items() if name in adopted}
    replaced = {each.name for each in predecessors.values()}
    in_code = [each for each in existing.values() if each.fingerprint is not None and not each.is_retired]
    undeclared = [each for each in in_code if declarations.own is not None and each.name not in declared_names]
    # A module that this worker could not import may still declare a schedule, unless another has taken over from it.
    retired = [each for each in undeclared if declarations.is_complete or each.name in replaced]
    planned = [each for each in existing.values() if each.name not in adopted and _needs_plan(each)]
    return Changes(sorted(adopted), retired, planned, predecessors)


def _predecessors(existing: dict[str, ScheduleState], declarations: Declarations) -> dict[str, ScheduleState]:
    """Map the name of each inactive schedule to the schedule that it continues after a rename or its rollback."""
    rollbacks = {(each.successor, each.name) for each in existing.values() if each.successor}
    pairs = [
        (name, existing[other])
        for other, name in declarations.renames | rollbacks
        if other in existing and other not in (declarations.own or {})
        if name not in existing or (existing[name].is_retired and not existing[other].is_retired)
    ]
    # The last pair of a name wins: an active predecessor rather than a retired one, and then the latest to change.
    return dict(sorted(pairs, key=lambda pair: (not pair[1].is_retired, pair[1].changed_at)))


def _should_adopt(current: ScheduleState | None, fingerprint: str, declarations: Declarations) -> bool:
    """Return whether the definition with *fingerprint* should replace the *current* one."""
    if current is None:
        return True
    if current.fingerprint is None:  # An operator created it.
        return False
    if current.fingerprint == fingerprint:
        return current.is_retired
    return (current.name, current.fingerprint) not in declarations.all


def _needs_plan(state: ScheduleState) -> bool:
    """Whether the schedule has changed, or stopped because another worker could not read its timing."""
    if state.planned_for != state.changed_at:
        return True
    return state.next_at is None and _plan(state, partial(_next_tick, state)).next_at is not None


def _next_tick(state: ScheduleState) -> datetime:
    """Return the first tick since the schedule changed, except for those that have been handled since."""
    since, last = state.changed_at, state.last_at
    # A schedule keeps running until its change commits, so the last tick can be later than the change. If it is well
    # in the future, the clock was set back, and a change is how an operator resumes the schedule.
    if last is not None and (state.planned_for == since or last <= state.now + schedules.CLOCK_TOLERANCE):
        since = max(since, last)
    return timing_of(state).next(since)


def timing_of(row: ScheduleState | Adopted | Due) -> Timing:
    return Timing(row.expression, row.every_seconds, row.time_zone)


def _plan(row: ScheduleState | Adopted, find: Callable[[], datetime]) -> Plan:
    """Plan the next tick, as computed by *find*, unless the schedule is disabled."""
    if not row.is_on:
        return Plan(row.id, row.changed_at, None)
    try:
        return Plan(row.id, row.changed_at, find())
    except ValueError as error:
        return Plan(row.id, row.changed_at, None, str(error))


def _first_tick(adopted: Adopted, before: ScheduleState | None) -> datetime:
    """Return the first tick of the *adopted* definition. A new schedule doesn't backfill missed ticks."""
    new = timing_of(adopted)
    if before is not None and before.is_retired and before.last_at is not None:
        return new.next(max(adopted.changed_at, before.last_at))  # The clock may have been set back since that tick.
    if before is None or before.is_retired or before.next_at is None or before.planned_for != before.changed_at:
        return new.next(adopted.changed_at)
    after = partial(first_tick_of_successor, new, planned=before.next_at, last=before.last_at, now=adopted.changed_at)
    try:
        return after(timing_of(before))
    except ValueError:  # the deploy may be replacing a time zone's name that this host no longer has
        return after(timing_of(before)._replace(time_zone=new.time_zone))


def log_problems(rows: Iterable[ScheduleState | Adopted | Due], results: Iterable[Plan | Tick]) -> None:
    """Log each of the *results* that keeps its schedule from running. *rows* provide the schedules' names."""
    names = {row.id: row.name for row in rows}
    for each in results:
        if each.problem:
            logger.error("Schedule %r does not run: %s", names[each.schedule_id], each.problem)
