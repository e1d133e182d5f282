"""
The verbs of jobs, each one call, on any database alias and in the caller's transaction.

    enqueue, enqueue_many       insert
    claim, settle               take the right to run jobs, and end it
    renew, recover              keep leases alive, take back jobs whose lease has ended
    hold, unhold, cancel,
    start_anyway, requeue,
    prune                       on the jobs of any queryset

Workers run the same statements on connections of their own. These methods are for projects, tests and the admin.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from django.db import connections, models, router, transaction
from django.db.utils import IntegrityError, OperationalError

from django_pgqueue.compat import loadable_backends
from django_pgqueue.core.conf import Notify, option_values
from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.core.keys import Keys
from django_pgqueue.core.outcomes import Claim, FinalizeResult, Outcome, Released
from django_pgqueue.core.states import FINISHED, Status
from django_pgqueue.db import actions, leases, maintenance
from django_pgqueue.db import claim as claiming
from django_pgqueue.db import enqueue as enqueueing
from django_pgqueue.db.base import ERRORS, PLANNER_SETTINGS_SQL, execute, is_lock_conflict, is_refusal, sqlstate_of
from django_pgqueue.db.batches import bounded_waits
from django_pgqueue.db.finalize import finalize, finalize_isolating_errors
from django_pgqueue.db.limits import admission, offers
from django_pgqueue.exceptions import JobBusy, JobKeyHeld

from . import stats
from .stats import MAX_HOURS, Stats

BATCH_ROWS = 1_000  # how many jobs a verb changes in one transaction

# A requeue takes the keys of its jobs, and waits while another transaction is about to take one of them. If that waits
# for a key of the requeue in turn, PostgreSQL finds the deadlock after a second and lets the other transaction fail,
# which may be an enqueue. So a requeue gives up a key after KEY_PATIENCE_MILLISECONDS, and stops looking for the keys
# in its way after BATCH_PATIENCE_SECONDS.
KEY_PATIENCE_MILLISECONDS = 20
BATCH_PATIENCE_SECONDS = 0.5


class Changed(NamedTuple):
    """
    What a verb did, as numbers of jobs. True if it changed any.

    *busy* jobs were locked by another transaction. Those *skipped* have a status that the verb does not take.
    *key_held* counts jobs left out of a requeue because a live job has their key. Of the *changed*, a worker was
    *running* so many: their tasks are being stopped.
    """

    changed: int
    busy: int
    skipped: int
    key_held: int = 0
    running: int = 0

    def __bool__(self) -> bool:
        return self.changed > 0


EachBatch = Callable[[set[int]], object]
M = TypeVar("M", bound=models.Model)


class QueueQuerySet(models.QuerySet[M]):
    """A queryset of one of our tables. Unless ``using()`` says otherwise, it uses the database that has the jobs."""

    @property
    def db(self) -> str:
        job = self._hints.get("instance")  # type: ignore[attr-defined]  # for job.failed_attempts
        return self._db or (job and job._state.db) or database_option() or super().db  # type: ignore[attr-defined]


class JobQuerySet(QueueQuerySet[M]):
    """
    Jobs, with verbs for all of them.

    The verbs work in batches, each in a transaction of its own unless the caller has one open. They wait for nobody:
    jobs that another transaction has locked are counted as busy. *each_batch* is called in the transaction of each
    batch with the ids of the jobs that it has changed, so what it writes is committed together with them.
    """

    def hold(self, each_batch: EachBatch | None = None) -> Changed:
        """Set the pending and blocked jobs of this queryset aside: they do not run until `unhold`."""
        return self._change(actions.HOLD, each_batch)

    def start_anyway(self, each_batch: EachBatch | None = None) -> Changed:
        """Let the blocked jobs of this queryset run now, beside or before those that they wait for."""
        return self._change(actions.START_ANYWAY, each_batch)

    def unhold(self, each_batch: EachBatch | None = None) -> Changed:
        """Put the held jobs of this queryset back, to run when they are due."""
        return self._change(actions.UNHOLD, each_batch)

    def cancel(self, each_batch: EachBatch | None = None) -> Changed:
        """
        End the waiting jobs of this queryset without running them, and stop the running ones.

        From then on nothing is recorded of a running one. Its worker hears of that at once, or when it next renews the
        lease, and interrupts the task. What the task has done by then is not undone.
        """
        return self._change(actions.CANCEL, each_batch)

    def requeue(self, each_batch: EachBatch | None = None) -> Changed:
        """
        Give the failed and cancelled jobs of this queryset fresh attempts, available now.

        A job whose key a live job holds is left out. Of several jobs with the same key, only one is requeued: the
        last with ``if_exists="replace"`` or ``"debounce"``, and otherwise the first. A job whose key another
        transaction is about to take counts as busy, and sometimes other jobs of its batch do, too.
        """
        return self._change(actions.REQUEUE, each_batch, self._superseded())

    def discard(self, each_batch: EachBatch | None = None) -> Changed:
        """
        Delete the dead letters of this queryset. *each_batch* is called before the rows are gone.

        Raises ``IntegrityError`` if another table refers to one of them.
        """
        return self._change(actions.DISCARD, each_batch)

    def prune(self, older_than: float | timedelta, *, statuses: Collection[str] = (Status.DONE,)) -> int:
        """
        Delete the done jobs of this queryset that finished more than *older_than* ago, and return how many.

        *older_than* is in seconds, or a ``timedelta``. Failed and cancelled jobs are deleted only if *statuses* has
        ``failed`` or ``cancelled``; for a status of unfinished jobs it raises ``ValueError``. Works in batches, each in
        a transaction of its own unless the caller has one open. Jobs that someone else has locked stay, and so do
        dead letters for which a lane waits (``on_failure="wait"``).
        """
        if isinstance(statuses, str) or not set(statuses) <= set(FINISHED):
            raise ValueError(f"Only finished jobs are pruned: {', '.join(FINISHED)}; not {statuses!r}.")
        using = self._write_alias
        seconds = older_than.total_seconds() if isinstance(older_than, timedelta) else older_than
        age = models.Func(
            models.Value(seconds),
            template="clock_timestamp() - make_interval(secs => %(expressions)s)",
            output_field=models.DateTimeField(),
        )
        deleted = 0
        for ids in self.using(using)._batches_of_ids(status__in=statuses, finished_at__lt=age):
            with transaction.atomic(using=using, savepoint=False):
                deleted += maintenance.delete_finished(connections[using], ids, statuses, seconds, keep_blocking=True)
        return deleted

    def _superseded(self) -> set[int]:
        """Return the ids of the jobs to requeue whose call a later one of these jobs replaces."""
        jobs = self.using(self._write_alias)
        if jobs.query.is_sliced:
            jobs = type(self)(self.model, using=self._write_alias).filter(
                pk__in=list(jobs.values_list("pk", flat=True))
            )
        keyed = jobs.filter(status__in=actions.REQUEUE.from_statuses, job_key__isnull=False).order_by()
        return actions.superseded(keyed.values_list("pk", "task_path", "job_key", "if_exists"))

    def _change(self, verb: actions.Action, each_batch: EachBatch | None, superseded: Collection[int] = ()) -> Changed:
        using = self._write_alias
        connection = connections[using]
        changed = busy = key_held = total = running = 0
        for batch in self.using(using)._batches_of_ids():
            ids = [job_id for job_id in batch if job_id not in superseded]
            total += len(batch)
            key_held += len(batch) - len(ids)
            with transaction.atomic(using=using, savepoint=False):
                until = time.monotonic() + BATCH_PATIENCE_SECONDS
                done = _change_some(verb, using, ids, until) if _may_write(using) else {}
                if left := [job_id for job_id in ids if job_id not in done]:
                    more_busy, more_held = actions.count_unchanged(connection, left, verb.from_statuses)
                    busy += more_busy
                    key_held += more_held
                if each_batch is not None and done:
                    each_batch(set(done))
                if verb.deletes and done:
                    maintenance.delete_finished(connection, list(done), verb.from_statuses, 0)
            changed += len(done)
            running += sum(done.values())
        return Changed(changed, busy, total - changed - busy - key_held, key_held, running)

    @property
    def _write_alias(self) -> str:
        # Not `db`, which may be a replica.
        return self._db or jobs_database(self.model)  # type: ignore[attr-defined]

    def _batches_of_ids(self, **conditions: Any) -> Iterable[list[int]]:
        """
        Yield the ids of this queryset in ascending batches, each read when the one before is done.

        Only those that meet *conditions*, unless it is a slice, which Django cannot filter.
        """
        if self.query.is_sliced:
            yield from _chunks(sorted(set(self.values_list("pk", flat=True))))
            return
        last = 0
        rows = self.filter(**conditions).order_by("pk").values_list("pk", flat=True)
        rows.query.standard_ordering = True  # undoes a reverse(), which order_by() does not
        # A set, because a queryset that joins the attempts has a row for each of them.
        while ids := sorted(set(rows.filter(pk__gt=last)[:BATCH_ROWS])):
            yield ids
            last = ids[-1]


if TYPE_CHECKING:
    # Type checkers can't follow from_queryset(). This describes the class that it creates.
    class _JobManagerBase(JobQuerySet[M], models.Manager[M]): ...
else:
    _JobManagerBase = models.Manager.from_queryset(JobQuerySet)


class JobManager(_JobManagerBase[M]):
    """
    The queue.

    Its database is the one given to ``using()``, else that of the first PgQueueBackend in TASKS, else what the router
    says for writing.
    """

    def enqueue(self, job: enqueueing.NewJob, notify: Notify = "asleep") -> enqueueing.Inserted:
        """
        Insert *job* as pending, in the caller's transaction. `Task.enqueue` does this after checking the call.

        If a live job of its task holds its key, insert nothing and return that job. If another transaction is about to
        take the key, wait for it; above Read Committed that may raise ``OperationalError`` (40001).
        """
        return enqueueing.insert_job(self._connection, job, notify)

    def enqueue_many(
        self,
        template: enqueueing.NewJob,
        calls: Sequence[tuple[str, str]],
        keys: Sequence[Keys] = (),
        notify: Notify = "asleep",
    ) -> list[int]:
        """
        Insert a job like *template* for each (args, kwargs) of *calls*, all or none; return their ids.

        *keys* has the keys of each call, or is empty. If a live job or an earlier call has the job key already, the id
        is that of its job.
        """
        with transaction.atomic(using=self._alias, savepoint=False):
            if not any(each.job_key for each in keys):
                return enqueueing.insert_jobs(self._connection, template, calls, notify, [each.lane for each in keys])
            ids = enqueueing.take_ids(self._connection, len(calls))
            keyed = [enqueueing.KeyedCall(*call) for call in zip(ids, calls, keys, strict=True)]
            held = self._enqueue_with_keys(template, keyed, notify)
            return [call.id if call.keys.job_key is None else held[call.keys.job_key] for call in keyed]

    def _enqueue_with_keys(
        self, template: enqueueing.NewJob, calls: Sequence[enqueueing.KeyedCall], notify: Notify
    ) -> dict[str, int]:
        while True:
            with self._atomic():
                held = enqueueing.insert_jobs_with_keys(self._connection, template, calls, notify)
                if held is not None:
                    return held
                transaction.set_rollback(True, using=self._alias)  # to the savepoint, which lets go of all keys

    def claim(
        self, owner: str, limit: int = 1, *, queue_names: Sequence[str] | None = None, lease_seconds: float = 60
    ) -> list[claiming.ClaimedJob]:
        """
        Claim up to *limit* due jobs, of all queues or of *queue_names*, for *owner*.

        Jobs of a higher priority come first, then those that have been available for longer. If the list is empty,
        there may still be jobs that are not due, or locked by others. Outside a transaction the claim is committed at
        once. Above Read Committed, two claims at the same time may raise ``OperationalError`` (40001).
        """
        with self._transaction() as connection:
            offers.accept(connection, limit, queue_names, older_than=0)
        while True:
            with self._transaction() as connection:  # one for each batch of checks, which lock their lanes
                if admission.admit(connection).next_check_in > 0:
                    return claiming.scan_and_claim(connection, queue_names, owner, limit, lease_seconds)

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        """Run the block in the caller's transaction, or else in a new one with a worker's planner settings."""
        connection = self._connection
        is_ours = not connection.in_atomic_block
        with transaction.atomic(using=self._alias, savepoint=False):
            if is_ours:  # these settings last until the end of the transaction, and must not affect the caller's
                execute(connection, PLANNER_SETTINGS_SQL)
            yield connection

    def settle(self, outcomes: Sequence[Outcome]) -> FinalizeResult:
        """
        Write how claims have ended. An error leaves the caller's transaction usable.

        Jobs whose outcomes the returned `FinalizeResult` lists as lost were not changed: the claims no longer held.
        """
        try:
            with self._atomic():
                return finalize(self._connection, outcomes)
        except (*ERRORS, UnicodeEncodeError) as error:
            if not is_lock_conflict(error) and not is_refusal(error):
                raise
            return finalize_isolating_errors(self._connection, outcomes, self._atomic)

    def renew(self, claims: Sequence[Claim], lease_seconds: float = 60) -> set[int]:
        """
        Let the leases of *claims* end *lease_seconds* from now, by the database's clock.

        Return the ids of the jobs that were renewed. The claims of the others no longer hold, or their rows are locked
        at this moment, and the lease stays as it was.
        """
        return leases.renew(self._connection, claims, lease_seconds)

    def release(self, claims: Sequence[Claim]) -> FinalizeResult:
        """Give *claims* back whose tasks have not started. The jobs are pending again, with their attempts refunded."""
        return self.settle([Released(claim) for claim in claims])

    def recover(self, limit: int = 500) -> list[leases.Recovered]:
        """
        Take back up to *limit* running jobs whose lease has ended, by the database's clock.

        Each becomes pending again, after the default backoff, or failed if it has no attempts left. The attempt counts
        and is recorded as lost. If the lease is renewed meanwhile, the job is left alone. Return the id and the new
        status of each job.
        """
        with self._atomic():
            jobs = leases.lock_expired(self._connection, limit)
            return leases.recover_lost(self._connection, jobs)

    def stats(self, hours: int = 1) -> Stats:
        """
        Return what is in the queues now, and what has ended in the last *hours*, from 1 to 672: see `Stats`.

        A few statements, each fast whatever the size of the table. Nothing is locked.
        """
        if not 1 <= hours <= MAX_HOURS:
            raise ValueError(f"Figures are kept for {MAX_HOURS} hours: ask for 1 to {MAX_HOURS}, not {hours!r}.")
        with self._transaction() as connection:
            return stats.read(connection, hours, self._queue_names())

    def counted_today(self) -> TaskCounters:
        """Return what workers have counted since midnight, UTC, by the database's clock."""
        return stats.counted_today(self._connection)

    def _queue_names(self) -> set[str]:
        """Return the queues that TASKS names for this database."""
        return {name for backend in _our_backends() if backend.uses_database(self._alias) for name in backend.queues}

    def change_one(self, verb: actions.Action, job_id: int) -> Changed:
        """
        Do *verb* to one job. It is skipped if the verb does not take its status.

        Raises `JobBusy` at once if another transaction has locked the row, or after half a second if one has locked the
        table. Raises `JobKeyHeld` if a live job has the key of a job to be requeued. The caller's transaction stays
        usable.
        """
        try:
            # The row is locked with NOWAIT, but that would still wait for a table that is locked, as by a migration.
            with self._atomic(), bounded_waits(self._connection):
                if actions.lock_one(self._connection, job_id) not in verb.from_statuses:
                    return Changed(changed=0, busy=0, skipped=1)
                if done := verb.change(self._connection, [job_id]):
                    if verb.deletes:
                        maintenance.delete_finished(self._connection, [job_id], verb.from_statuses, 0)
                    return Changed(changed=1, busy=0, skipped=0, running=sum(done.values()))
        except OperationalError as error:
            if _is_in_the_way(error):
                raise JobBusy(f"Job {job_id} is locked by another transaction at this moment. Try again.") from error
            raise
        except IntegrityError:
            if verb.deletes:  # another table refers to the job
                raise
            # Another transaction took the key in the meantime.
        raise JobKeyHeld(f"Job {job_id} cannot be requeued while another job has its key.")

    @property
    def _alias(self) -> str:
        return self._db or jobs_database(self.model)

    @property
    def _connection(self) -> Any:
        return connections[self._alias]

    @property
    def _atomic(self) -> Callable[[], AbstractContextManager[Any]]:
        return partial(transaction.atomic, using=self._alias)


def database_option() -> str | None:
    """Return the option DATABASE of the first PgQueueBackend in TASKS, ``None`` if the router decides."""
    return next((backend.settings.database for backend in _our_backends()), None)


def _our_backends() -> Iterator[Any]:
    return (backend for backend in loadable_backends() if hasattr(type(backend), "jobs"))


def jobs_database(job_class: type[models.Model]) -> str:
    """Return the alias of the database to which jobs are written if nobody has named another."""
    return database_option() or router.db_for_write(job_class)


def database_of(row: models.Model) -> str:
    """Return the alias to which *row* is written. It may have been read from a replica."""
    if row._state.db is None:
        return jobs_database(type(row))
    if row._state.adding or row._state.db in option_values("DATABASE"):
        return row._state.db
    return router.db_for_write(type(row), instance=row)


def _may_write(using: str) -> bool:
    """
    Whether rows of the jobs' table can be changed at this moment.

    They cannot while an index is built, for example. Then it would take very long to try each job.
    """
    try:
        with transaction.atomic(using=using), bounded_waits(connections[using]):
            execute(connections[using], "LOCK TABLE django_pgqueue_job IN ROW EXCLUSIVE MODE")
    except OperationalError as error:
        if not is_lock_conflict(error):
            raise
        return False
    return True


def _change_some(verb: actions.Action, using: str, ids: Sequence[int], until: float) -> actions.ChangedJobs:
    """
    Do *verb* to the jobs with *ids*. If another transaction is about to take a key of theirs, leave that job out.

    Such a job is found by halving *ids*. After the monotonic moment *until* they are halved no more, and the other jobs
    of that part are left out, too.
    """
    try:
        with transaction.atomic(using=using), bounded_waits(connections[using], KEY_PATIENCE_MILLISECONDS):
            return verb.change(connections[using], ids)
    except (IntegrityError, OperationalError) as error:
        if isinstance(error, OperationalError) and not _is_in_the_way(error):
            raise
        if len(ids) == 1 or time.monotonic() > until:
            return {}
    half = len(ids) // 2
    return _change_some(verb, using, ids[:half], until) | _change_some(verb, using, ids[half:], until)


def _is_in_the_way(error: OperationalError) -> bool:
    """Whether *error* comes from someone else's lock or, above Read Committed, from someone else's change."""
    return is_lock_conflict(error) or sqlstate_of(error) == "40001"


def _chunks(ids: list[int]) -> Iterable[list[int]]:
    return (ids[start : start + BATCH_ROWS] for start in range(0, len(ids), BATCH_ROWS))
