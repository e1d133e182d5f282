"""The queryset of jobs, which applies the actions of `db.actions` in batches, in the caller's transaction."""

import time
from collections.abc import Callable, Collection, Iterable, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from django.db import connections, models, transaction
from django.db.utils import IntegrityError, OperationalError

from django_pgqueue.core.states import FINISHED, Status
from django_pgqueue.db import actions, maintenance
from django_pgqueue.db.base import execute, is_lock_conflict, sqlstate_of
from django_pgqueue.db.batches import bounded_waits

from .databases import M, QueueQuerySet, jobs_database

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
        if isinstance(error, OperationalError) and not is_conflict(error):
            raise
        if len(ids) == 1 or time.monotonic() > until:
            return {}
    half = len(ids) // 2
    return _change_some(action, using, ids[:half], until) | _change_some(action, using, ids[half:], until)


def is_conflict(error: OperationalError) -> bool:
    """Whether *error* is a lock conflict or, above Read Committed, a serialization failure."""
    return is_lock_conflict(error) or sqlstate_of(error) == "40001"


def _chunks(ids: list[int]) -> Iterable[list[int]]:
    return (ids[start : start + BATCH_ROWS] for start in range(0, len(ids), BATCH_ROWS))
