"""
The manager and the queryset of jobs. Each method works on any database alias, in the caller's transaction.

Workers run the same statements from `db` on their own connections. These methods are for projects, tests and the admin.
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
from django_pgqueue.core.serialization import EncodedCall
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

BATCH_ROWS = 1_000  # how many jobs an action changes in one transaction

# A requeue acquires the job keys of its jobs, and waits if an uncommitted transaction has inserted one of them. If that
# transaction then waits for a key of the requeue, PostgreSQL may abort it as a deadlock, and it may be an enqueue. So a
# requeue gives up on a key after KEY_TIMEOUT_MILLISECONDS, and stops isolating such keys after BATCH_TIMEOUT_SECONDS.
KEY_TIMEOUT_MILLISECONDS = 20
BATCH_TIMEOUT_SECONDS = 0.5


class Changed(NamedTuple):
    """
    The result of an action, as numbers of jobs. It is true if any job was changed.

    *busy* jobs were locked by another transaction. *skipped* jobs have a status to which the action doesn't apply.
    *key_held* jobs weren't requeued because a live job has their key. *running* counts the *changed* jobs whose tasks
    are being interrupted.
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
    """A queryset that uses the jobs' database unless ``using()`` selects another."""

    @property
    def db(self) -> str:
        job = self._hints.get("instance")  # type: ignore[attr-defined]  # for job.failed_attempts
        return self._db or (job and job._state.db) or database_option() or super().db  # type: ignore[attr-defined]


class JobQuerySet(QueueQuerySet[M]):
    """
    Jobs, with bulk actions::

        Job.objects.filter(task_path="shop.tasks.send_receipt", status="failed").requeue()

    Actions work in batches, each in its own transaction unless the caller has one open. They don't wait for locks: jobs
    that another transaction has locked are counted as busy. *each_batch* is called in each batch's transaction with the
    ids of the changed jobs, so that its writes commit together with the change.
    """

    def hold(self, each_batch: EachBatch | None = None) -> Changed:
        """Hold the pending and blocked jobs, so that they don't run until `unhold`."""
        return self._change(actions.HOLD, each_batch)

    def start_anyway(self, each_batch: EachBatch | None = None) -> Changed:
        """Let the blocked jobs run now, regardless of their order or limit."""
        return self._change(actions.START_ANYWAY, each_batch)

    def unhold(self, each_batch: EachBatch | None = None) -> Changed:
        """Let the held jobs run again when they are due."""
        return self._change(actions.UNHOLD, each_batch)

    def cancel(self, each_batch: EachBatch | None = None) -> Changed:
        """
        Cancel the jobs that haven't finished.

        The outcome of a running job is no longer recorded. Its worker interrupts the task when it is notified, or at
        its next heartbeat. What the task has already done isn't undone.
        """
        return self._change(actions.CANCEL, each_batch)

    def requeue(self, each_batch: EachBatch | None = None) -> Changed:
        """
        Make the failed and cancelled jobs available now, with their attempts reset.

        A job is left out if a live job has its job key. Of several jobs with the same key, only one is requeued: the
        last with ``if_exists="replace"`` or ``"debounce"``, otherwise the first. A job whose key an uncommitted
        transaction has inserted counts as busy, and so may other jobs of its batch.
        """
        return self._change(actions.REQUEUE, each_batch, self._superseded())

    def discard(self, each_batch: EachBatch | None = None) -> Changed:
        """
        Delete the dead letters. *each_batch* is called before the rows are deleted.

        Raise ``IntegrityError`` if another table references one of them.
        """
        return self._change(actions.DISCARD, each_batch)

    def prune(self, older_than: float | timedelta, *, statuses: Collection[str] = (Status.DONE,)) -> int:
        """
        Delete the jobs that finished more than *older_than* ago, and return their number.

        *older_than* is in seconds, or a ``timedelta``. *statuses* may add ``failed`` and ``cancelled``; any other
        status raises ``ValueError``. Locked jobs are kept, and so are dead letters that block an order
        (``on_failure="wait"``).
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
        """Return the ids of the jobs whose call is replaced by a later job of this queryset."""
        jobs = self.using(self._write_alias)
        if jobs.query.is_sliced:
            jobs = type(self)(self.model, using=self._write_alias).filter(
                pk__in=list(jobs.values_list("pk", flat=True))
            )
        keyed = jobs.filter(status__in=actions.REQUEUE.from_statuses, job_key__isnull=False).order_by()
        return actions.superseded(keyed.values_list("pk", "task_path", "job_key", "if_exists"))

    def _change(
        self, action: actions.Action, each_batch: EachBatch | None, superseded: Collection[int] = ()
    ) -> Changed:
        using = self._write_alias
        connection = connections[using]
        changed = busy = key_held = total = running = 0
        for batch in self.using(using)._batches_of_ids():
            ids = [job_id for job_id in batch if job_id not in superseded]
            total += len(batch)
            key_held += len(batch) - len(ids)
            with transaction.atomic(using=using, savepoint=False):
                until = time.monotonic() + BATCH_TIMEOUT_SECONDS
                done = _change_some(action, using, ids, until) if _may_write(using) else {}
                if left := [job_id for job_id in ids if job_id not in done]:
                    more_busy, more_held = actions.count_unchanged(connection, left, action.from_statuses)
                    busy += more_busy
                    key_held += more_held
                if each_batch is not None and done:
                    each_batch(set(done))
                if action.deletes and done:
                    maintenance.delete_finished(connection, list(done), action.from_statuses, 0)
            changed += len(done)
            running += sum(done.values())
        return Changed(changed, busy, total - changed - busy - key_held, key_held, running)

    @property
    def _write_alias(self) -> str:
        # Not `db`, which may be a replica.
        return self._db or jobs_database(self.model)  # type: ignore[attr-defined]

    def _batches_of_ids(self, **conditions: Any) -> Iterable[list[int]]:
        """
        Yield the ids of this queryset in ascending batches, reading each batch lazily.

        *conditions* filter the jobs, unless the queryset is sliced, because Django can't filter a slice.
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
    class _JobManagerBase(JobQuerySet[M], models.Manager[M]):
        def all(self) -> JobQuerySet[M]: ...  # type: ignore[override]
        def filter(self, *args: Any, **kwargs: Any) -> JobQuerySet[M]: ...  # type: ignore[override]
        def exclude(self, *args: Any, **kwargs: Any) -> JobQuerySet[M]: ...  # type: ignore[override]
        def order_by(self, *field_names: Any) -> JobQuerySet[M]: ...  # type: ignore[override]
        def using(self, alias: str | None) -> JobQuerySet[M]: ...  # type: ignore[override]
else:
    _JobManagerBase = models.Manager.from_queryset(JobQuerySet)


class JobManager(_JobManagerBase[M]):
    """
    ``Job.objects``: the queue operations, and the actions of `JobQuerySet`.

    It uses the database given to ``using()``, otherwise that of the first PgQueueBackend in TASKS, otherwise the
    router's database for writes.
    """

    def enqueue(self, job: enqueueing.NewJob, notify: Notify = "asleep") -> enqueueing.Inserted:
        """
        Insert *job* in the caller's transaction. `Task.enqueue` does this after validating the call.

        If a live job of the task has the job key, insert nothing and return that job. If an uncommitted transaction has
        inserted the key, wait for it; above Read Committed, that may raise ``OperationalError`` (40001).
        """
        return enqueueing.insert_job(self._connection, job, notify)

    def enqueue_many(
        self,
        template: enqueueing.NewJob,
        calls: Sequence[EncodedCall | tuple[str, str]],
        keys: Sequence[Keys] = (),
        notify: Notify = "asleep",
    ) -> list[int]:
        """
        Insert a job like *template* for each of *calls*, atomically, and return their ids.

        *keys* has the keys of each call, or is empty. If a live job or an earlier call already has a job key, the id is
        that job's.
        """
        texts = [call if isinstance(call, EncodedCall) else EncodedCall(*call) for call in calls]
        with transaction.atomic(using=self._alias, savepoint=False):
            if not any(each.job_key for each in keys):
                return enqueueing.insert_jobs(self._connection, template, texts, notify, [each.lane for each in keys])
            ids = enqueueing.take_ids(self._connection, len(calls))
            keyed = [enqueueing.KeyedCall(*call) for call in zip(ids, texts, keys, strict=True)]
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
                transaction.set_rollback(True, using=self._alias)  # to the savepoint, which releases all keys

    def claim(
        self, owner: str, limit: int = 1, *, queue_names: Sequence[str] | None = None, lease_seconds: float = 60
    ) -> list[claiming.ClaimedJob]:
        """
        Claim up to *limit* due jobs for *owner*, from all queues or from *queue_names*::

            for job in Job.objects.claim("importer:1", limit=10):
                ...

        The jobs are selected with ``FOR UPDATE SKIP LOCKED``, so concurrent claims neither wait for each other nor
        return the same job; the statement is in `db.claim`. Each job becomes running, with a lease of *lease_seconds*.

        Jobs with a higher priority come first, then those that have been available longer. An empty list doesn't rule
        out jobs that are scheduled or locked. Outside a transaction, the claim commits immediately. Above Read
        Committed, concurrent claims may raise ``OperationalError`` (40001).
        """
        # Jobs with an order or a limit have to be admitted before they can be claimed.
        with self._transaction() as connection:
            offers.accept(connection, limit, queue_names, older_than=0)
        while True:
            with self._transaction() as connection:  # one per batch, because checks lock their groups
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
        Finalize claims with their *outcomes*. An error leaves the caller's transaction usable.

        Outcomes that the result lists as lost weren't written, because their claims were no longer held.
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
        Extend the leases of *claims* to *lease_seconds* from now, by the database's clock.

        Return the ids of the renewed jobs. The other claims are no longer held, or their rows are locked.
        """
        return leases.renew(self._connection, claims, lease_seconds)

    def release(self, claims: Sequence[Claim]) -> FinalizeResult:
        """Release *claims* whose tasks haven't started. The jobs become pending, and their attempts are refunded."""
        return self.settle([Released(claim) for claim in claims])

    def recover(self, limit: int = 500) -> list[leases.Recovered]:
        """
        Recover up to *limit* running jobs whose lease has expired, and return the id and new status of each.

        The attempt counts and is recorded as lost. The job becomes pending after the default backoff, or failed if it
        has no attempts left. A job whose lease is renewed in the meantime is left alone.
        """
        with self._atomic():
            jobs = leases.lock_expired(self._connection, limit)
            return leases.recover_lost(self._connection, jobs)

    def stats(self, hours: int = 1) -> Stats:
        """
        Return the current state of the queues, and the statistics of the last *hours*, from 1 to 672.

        This takes no locks, and its cost doesn't depend on the size of the table.
        """
        if not 1 <= hours <= MAX_HOURS:
            raise ValueError(f"Statistics are kept for {MAX_HOURS} hours: ask for 1 to {MAX_HOURS}, not {hours!r}.")
        with self._transaction() as connection:
            return stats.read(connection, hours, self._queue_names())

    def counted_today(self) -> TaskCounters:
        """Return the workers' counters since midnight UTC, by the database's clock."""
        return stats.counted_today(self._connection)

    def _queue_names(self) -> set[str]:
        """Return the queues that TASKS names for this database."""
        return {name for backend in _our_backends() if backend.uses_database(self._alias) for name in backend.queues}

    def change_one(self, action: actions.Action, job_id: int) -> Changed:
        """
        Apply *action* to one job. The job is skipped if the action doesn't apply to its status.

        Raise `JobBusy` immediately if the row is locked, or after half a second if the table is. Raise `JobKeyHeld` if
        a live job has the key of a job to be requeued. The caller's transaction stays usable.
        """
        try:
            # The row is locked with NOWAIT, but that would still wait for a table that is locked, as by a migration.
            with self._atomic(), bounded_waits(self._connection):
                if actions.lock_one(self._connection, job_id) not in action.from_statuses:
                    return Changed(changed=0, busy=0, skipped=1)
                if done := action.change(self._connection, [job_id]):
                    if action.deletes:
                        maintenance.delete_finished(self._connection, [job_id], action.from_statuses, 0)
                    return Changed(changed=1, busy=0, skipped=0, running=sum(done.values()))
        except OperationalError as error:
            if _is_conflict(error):
                raise JobBusy(f"Job {job_id} is locked by another transaction. Try again.") from error
            raise
        except IntegrityError:
            if action.deletes:  # another table refers to the job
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
    """Return the alias of the default database for writing jobs."""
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
    Whether the jobs table can be written now.

    It can't while an index is being built, for example, and trying each job would take very long.
    """
    try:
        with transaction.atomic(using=using), bounded_waits(connections[using]):
            execute(connections[using], "LOCK TABLE django_pgqueue_job IN ROW EXCLUSIVE MODE")
    except OperationalError as error:
        if not is_lock_conflict(error):
            raise
        return False
    return True


def _change_some(action: actions.Action, using: str, ids: Sequence[int], until: float) -> actions.ChangedJobs:
    """
    Apply *action* to the jobs with *ids*, leaving out those whose job key an uncommitted transaction has inserted.

    Such jobs are found by bisection. After the monotonic time *until*, a part that fails is left out as a whole.
    """
    try:
        with transaction.atomic(using=using), bounded_waits(connections[using], KEY_TIMEOUT_MILLISECONDS):
            return action.change(connections[using], ids)
    except (IntegrityError, OperationalError) as error:
        if isinstance(error, OperationalError) and not _is_conflict(error):
            raise
        if len(ids) == 1 or time.monotonic() > until:
            return {}
    half = len(ids) // 2
    return _change_some(action, using, ids[:half], until) | _change_some(action, using, ids[half:], until)


def _is_conflict(error: OperationalError) -> bool:
    """Whether *error* is a lock conflict or, above Read Committed, a serialization failure."""
    return is_lock_conflict(error) or sqlstate_of(error) == "40001"


def _chunks(ids: list[int]) -> Iterable[list[int]]:
    return (ids[start : start + BATCH_ROWS] for start in range(0, len(ids), BATCH_ROWS))
