"""Job keys: enqueueing with the key of a live job doesn't create a second job."""

import pytest
from django.db import connection, transaction
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued
from django.test.utils import CaptureQueriesContext

from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.core.outcomes import ErrorRecord, Failed, Succeeded
from django_pgqueue.db import enqueue as enqueueing
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.models import Mark
from tests.support.app.tasks import add, nothing
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import (
    InThread,
    backend,
    claim_of,
    claim_one,
    database_alias,
    pid_of,
    run_sql,
    second_connection,
    wait_for_lock_wait,
    wait_for_waiter,
)

KEY = "send-receipt:order-123"


@pytest.mark.django_db
class TestOneKey:
    def test_second_enqueue_returns_existing_job(self):
        first = add.using(job_key=KEY).enqueue(1, 2)

        second = add.using(job_key=KEY).enqueue(3, 4)

        assert (first.created, second.created) == (True, False)
        assert (second.id, second.args, second.status) == (first.id, [1, 2], "READY")
        assert Job.objects.count() == 1

    def test_conflict_leaves_transaction_usable(self):
        nothing.using(job_key=KEY).enqueue()

        with transaction.atomic():
            Mark.objects.create(note="before")
            nothing.using(job_key=KEY).enqueue()
            Mark.objects.create(note="after")

        assert Mark.objects.count() == 2
        assert Job.objects.count() == 1

    def test_task_enqueued_is_sent_only_for_new_job(self):
        seen = []
        receiver = lambda task_result, **kwargs: seen.append(task_result.id)  # noqa: E731
        task_enqueued.connect(receiver)
        try:
            first = nothing.using(job_key=KEY).enqueue()
            nothing.using(job_key=KEY).enqueue()
        finally:
            task_enqueued.disconnect(receiver)

        assert seen == [first.id]

    def test_running_job_holds_key(self):
        first = nothing.using(job_key=KEY).enqueue()
        claim_one()

        assert nothing.using(job_key=KEY).enqueue().id == first.id

    @pytest.mark.parametrize("status", ["done", "failed", "cancelled"])
    def test_finished_job_releases_key(self, status):
        first = nothing.using(job_key=KEY).enqueue()
        if status == "cancelled":
            Job.objects.cancel()
        else:
            claim = claim_of(claim_one())
            error = ErrorRecord.plain(ValueError, "no")
            Job.objects.settle([Succeeded(claim) if status == "done" else Failed(claim, error)])

        second = nothing.using(job_key=KEY).enqueue()

        assert second.created
        assert second.id != first.id

    def test_keys_are_scoped_by_task(self):
        add.using(job_key="1").enqueue(1, 2)

        other = nothing.using(job_key="1").enqueue()

        assert other.created
        assert Job.objects.count() == 2

    def test_keys_are_not_scoped_by_queue(self):
        first = nothing.using(job_key="1", queue_name="email").enqueue()

        assert nothing.using(job_key="1", queue_name="slow").enqueue().id == first.id

    def test_keys_are_not_scoped_by_backend(self, settings):
        settings.TASKS = {"default": backend("default"), "reports": backend("reports")}
        first = nothing.using(job_key="1", backend="reports", queue_name="reports").enqueue()

        second = nothing.using(job_key="1").enqueue()
        second.refresh()

        assert (second.id, second.created, second.backend) == (first.id, False, "reports")

    def test_keys_are_compared_exactly(self):
        keys = ["1", "1.0", "true", "a:bc", "ab:c", "A:bc", "a:bc "]

        results = [nothing.using(job_key=key).enqueue() for key in keys]

        assert all(result.created for result in results)

    @pytest.mark.parametrize("key", ["", "x" * 256, "a\x00b", "\ud800", 5, b"key"])
    def test_invalid_key_is_rejected(self, key):
        with pytest.raises(InvalidTask, match="job_key must be a string"):
            nothing.using(job_key=key)

    def test_savepoint_rollback_releases_key(self):
        with transaction.atomic():
            sid = transaction.atomic()
            with pytest.raises(ZeroDivisionError), sid:
                nothing.using(job_key=KEY).enqueue()
                _ = 1 / 0
            again = nothing.using(job_key=KEY).enqueue()

        assert again.created

    def test_run_jobs_frees_the_key(self):
        leave_mark.using(job_key=KEY).enqueue("first")
        run_jobs()

        assert leave_mark.using(job_key=KEY).enqueue("second").created


@pytest.mark.django_db
class TestManyKeys:
    def test_duplicate_and_held_keys_return_existing_ids(self):
        held = {f"key {number}": nothing.using(job_key=f"key {number}").enqueue().id for number in range(5)}
        keys = [f"key {number}" for number in range(90)] + [f"key {number}" for number in range(10, 20)]

        ids = nothing.enqueue_many([[]] * 100, job_keys=keys)

        assert Job.objects.count() == 90
        assert len(ids) == 100
        assert ids[:5] == [held[key] for key in keys[:5]]
        assert ids[90:] == ids[10:20]
        assert dict(zip(keys, ids, strict=True)) == {job.job_key: job.result_id for job in Job.objects.all()}

    def test_first_call_wins_for_duplicate_key(self):
        [first, second] = add.enqueue_many([[1, 1], [2, 2]], job_keys=["k", "k"])

        assert first == second
        assert Job.objects.get().args == [1, 1]

    def test_calls_without_key_are_all_inserted(self):
        ids = add.enqueue_many([[1, 1], [2, 2], [3, 3], [4, 4]], job_keys=[None, "k", None, "k"])

        assert len(set(ids)) == 3
        assert ids[1] == ids[3]
        assert [Job.objects.get(pk=job_id).args for job_id in ids] == [[1, 1], [2, 2], [3, 3], [2, 2]]

    def test_invalid_job_keys_are_rejected_without_queries(self, django_assert_num_queries):
        with django_assert_num_queries(0):
            with pytest.raises(ValueError, match="2 calls and 1 job_keys"):
                nothing.enqueue_many([[], []], job_keys=["k"])
            with pytest.raises(ValueError, match="Key 1 must be a string"):
                nothing.enqueue_many([[], []], job_keys=["k", ""])
            with pytest.raises(ValueError, match="Pass job_keys"):
                nothing.using(job_key="k").enqueue_many([[], []])


@pytest.mark.django_db(transaction=True)
class TestTwoCallers:
    def test_enqueue_waits_for_uncommitted_holder(self):
        waiting, holder_id = self.enqueue_behind_an_uncommitted_holder(end="COMMIT")

        result = waiting.result()

        assert (result.created, result.job_id) == (False, holder_id)
        assert Job.objects.count() == 1

    def test_key_is_taken_after_holder_rolls_back(self):
        waiting, holder_id = self.enqueue_behind_an_uncommitted_holder(end="ROLLBACK")

        result = waiting.result()

        assert result.created
        assert result.job_id != holder_id
        assert Job.objects.count() == 1

    def test_enqueue_many_waits_for_uncommitted_holder(self):
        waiting, holder_id = self.enqueue_behind_an_uncommitted_holder(end="COMMIT", bulk=True)

        ids = waiting.result()

        assert ids[1] == Job.objects.get(pk=holder_id).result_id
        assert Job.objects.count() == 3

    @pytest.mark.system
    def test_bulk_enqueues_in_opposite_order_do_not_deadlock(self):
        keys = [f"{number}" for number in range(200)]
        for _ in range(5):
            Job.objects.all().delete()

            one = InThread(lambda: nothing.enqueue_many([[]] * 200, job_keys=keys))
            two = InThread(lambda: nothing.enqueue_many([[]] * 200, job_keys=keys[::-1]))

            assert one.result() == two.result()[::-1]
            assert Job.objects.count() == 200

    def test_holder_finishing_during_wait_releases_key(self):
        first = nothing.using(job_key=KEY).enqueue()
        claim = claim_of(claim_one())
        with second_connection() as other, other.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute(
                "UPDATE django_pgqueue_job SET status = 'done', lease_until = NULL, finished_at = now() WHERE id = %s",
                [claim.job_id],
            )
            waiting, process_id = self.enqueue_in_thread(lambda: nothing.using(job_key=KEY).enqueue())
            wait_for_lock_wait(connection, process_id())

            cursor.execute("COMMIT")

        result = waiting.result()
        assert result.created
        assert result.id != first.id

    def test_existing_job_is_not_claimed_until_caller_commits(self):
        """Otherwise it would run without the caller's data, and no later job would process that data."""
        found = [nothing.using(job_key=key).enqueue().job_id for key in "abc"]
        with transaction.atomic():
            nothing.using(job_key="a").enqueue()
            nothing.enqueue_many([[], []], job_keys=["b", "new"])

            assert InThread(lambda: [job.id for job in Job.objects.claim("worker", 9)]).result() == found[2:]

        assert [job.id for job in Job.objects.claim("worker", 2)] == found[:2]

    def test_constant_enqueues_do_not_starve_job(self):
        """With overlapping callers, the row could be locked at all times."""
        found = nothing.using(job_key=KEY).enqueue().job_id
        run_sql("UPDATE django_pgqueue_job SET available_at = clock_timestamp() - interval '6 s'")
        with transaction.atomic():
            nothing.using(job_key=KEY).enqueue()

            assert InThread(lambda: [job.id for job in Job.objects.claim("worker")]).result() == [found]

    def test_existing_job_is_not_locked_in_autocommit(self):
        """The caller's data is already committed, and locking a row costs a write."""
        nothing.using(job_key=KEY).enqueue()

        with CaptureQueriesContext(connection) as queries:
            nothing.using(job_key=KEY).enqueue()

        assert not any("FOR SHARE" in query["sql"] for query in queries.captured_queries)

    def test_bulk_enqueues_do_not_deadlock_when_holder_finishes(self, monkeypatch):
        """Taking the key that was just released would violate the lock order."""
        nothing.using(job_key="a").enqueue()
        running = claim_of(claim_one())
        fetch, others = enqueueing.fetch, []

        def fetch_late(database, sql, parameters):
            if sql is enqueueing.HOLDERS_SQL and not others:
                Job.objects.db_manager("second").settle([Succeeded(running)])
                others.append(InThread(lambda: nothing.enqueue_many([[], []], job_keys=["a", "b"])))
                wait_for_waiter(pid_of(connection))
            return fetch(database, sql, parameters)

        monkeypatch.setattr(enqueueing, "fetch", fetch_late)
        with database_alias("second"):
            ids = nothing.enqueue_many([[], []], job_keys=["a", "b"])

        assert others[0].result() == ids

    def test_holder_deleted_before_it_is_read_releases_key(self, monkeypatch):
        first = nothing.using(job_key=KEY).enqueue()
        running = claim_of(claim_one())
        read = PgQueueBackend.result_of

        def read_late(backend, job_id, **others):
            Job.objects.settle([Succeeded(running)])
            Job.objects.all().prune(0)
            return read(backend, job_id, **others)

        monkeypatch.setattr(PgQueueBackend, "result_of", read_late)
        second = nothing.using(job_key=KEY).enqueue()

        assert second.created
        assert second.id != first.id

    def enqueue_behind_an_uncommitted_holder(self, end, bulk=False):
        with second_connection() as other, other.cursor() as cursor:
            cursor.execute("BEGIN")
            cursor.execute(
                "INSERT INTO django_pgqueue_job (backend, queue_name, task_path, args, kwargs, status, priority,"
                " attempts, max_attempts, claim_version, job_key)"
                " VALUES ('default', 'default', %s, '[]', '{}', 'pending', 0, 0, 5, 0, %s) RETURNING id",
                [nothing.module_path, KEY],
            )
            [(holder_id,)] = cursor.fetchall()
            enqueue = (
                (lambda: nothing.enqueue_many([[]] * 3, job_keys=["a", KEY, "z"]))
                if bulk
                else (lambda: nothing.using(job_key=KEY).enqueue())
            )
            waiting, process_id = self.enqueue_in_thread(enqueue)
            wait_for_lock_wait(connection, process_id())
            cursor.execute(end)
        return waiting, holder_id

    def enqueue_in_thread(self, enqueue):
        """Start *enqueue* in a thread. Return the thread and a function that waits for its backend process ID."""
        from queue import Queue

        ids = Queue()

        def act():
            connection.ensure_connection()
            ids.put(connection.connection.info.backend_pid)
            return enqueue()

        return InThread(act), lambda: ids.get(timeout=30)
