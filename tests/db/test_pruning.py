"""Exactly which rows the statements that prune jobs delete. The worker's routine has its own tests."""

import pytest
from django.db import connection

from django_pgqueue.db import pruning
from django_pgqueue.db.base import fetch
from django_pgqueue.models import Job, JobAttempt, JobDependency
from tests.support.database.rows import ago, locked, unchanged, update, without_triggers
from tests.support.helpers import run_sql
from tests.support.jobs import add_attempts, insert

pytestmark = pytest.mark.django_db
two_connections = pytest.mark.django_db(transaction=True)


def prune(after=0, **options):
    return pruning.prune(connection, after, 60, 100, **options)


def remaining():
    return list(Job.objects.order_by("pk").values_list("pk", flat=True))


def depend(job_id, on):
    update(job_id, on_dependency_failure="cancel")  # as for every job that is enqueued with dependencies
    JobDependency.objects.create(job_id=job_id, depends_on_id=on)


def with_attempts(count, status="done"):
    job_id = insert(status)
    add_attempts(job_id, count)
    return job_id


def test_only_old_jobs_that_need_no_operator_are_deleted():
    kept = [insert(status) for status in ("pending", "running", "held", "failed", "cancelled")]
    kept += [insert("cancelled", cancel_reason="dependency"), insert("failed", cancel_reason="task")]
    kept += [insert("done", finished_at=ago(0)), insert("done", backend="foreign")]
    for reason in ("expired", "task"):
        insert("cancelled", cancel_reason=reason)
    insert("done")

    assert prune(foreign_backends=["foreign"]).deleted == 3
    assert remaining() == kept


@pytest.mark.parametrize("attempts", [0, 3], ids=["small", "large"])
def test_a_job_is_kept_only_for_its_own_dependents(attempts):
    needed, waiting = with_attempts(attempts), insert("held")
    depend(waiting, on=needed)
    insert("done")

    prune(related=2)
    prune(after=needed)

    assert remaining() == [needed, waiting]
    assert JobAttempt.objects.count() == attempts


def test_the_related_rows_of_jobs_that_stay_do_not_shorten_a_batch():
    failed = with_attempts(3, "failed")
    for _ in range(3):
        depend(insert("held"), on=failed)
    old = insert("done")

    assert prune(related=2) == (1, old, True)


def test_the_dependencies_of_other_jobs_do_not_shorten_a_batch():
    failed = insert("failed")
    for _ in range(3):
        depend(insert("held"), on=failed)
    depend(insert("done"), on=failed)
    last = insert("done")

    assert prune(related=2) == (2, last, True)


def test_a_batch_ends_before_the_job_that_exceeds_the_related_rows():
    _, second, third = (with_attempts(2) for _ in range(3))

    assert prune(related=3) == (1, second - 1, False)
    assert remaining() == [second, third]


class TestLargeJob:
    def test_its_attempts_are_deleted_in_batches_and_no_other_row_is(self):
        failed, large, later = with_attempts(1, "failed"), with_attempts(3), with_attempts(1)
        for _ in range(2):
            depend(large, on=insert("failed"))

        with unchanged(failed, later):
            assert prune(related=2) == (0, large - 1, False)
            assert prune(related=2) == (1, large, False)

        assert sorted(JobAttempt.objects.values_list("job_id", flat=True)) == [failed, later]

    def test_it_stays_if_it_is_requeued_between_the_statements(self, monkeypatch):
        job_id = with_attempts(3)

        def fetch_and_requeue(*arguments):
            rows = fetch(*arguments)
            update(job_id, status="pending", finished_at=None)
            return rows

        monkeypatch.setattr(pruning, "fetch", fetch_and_requeue)

        assert prune(related=2) == (0, job_id, False)
        assert JobAttempt.objects.count() == 3

    def test_it_stays_while_it_has_too_many_dependents(self):
        popular, other = insert("done"), with_attempts(3)
        with without_triggers():
            run_sql(
                "INSERT INTO django_pgqueue_jobdependency (job_id, depends_on_id) SELECT -generate_series(0, %s), %s",
                [pruning.MAX_RELATED_ROWS, popular],
            )

        assert prune(related=2) == (0, popular, False)
        assert prune(after=popular, related=2) == (0, other - 1, False)


@two_connections
def test_a_job_is_skipped_while_a_dependent_is_being_enqueued():
    job_id = with_attempts(3)

    with locked(job_id, mode="KEY SHARE"):
        prune()
        prune(related=2)
        pruning.delete_finished(connection, [job_id], ["done"], 0)

    assert JobAttempt.objects.count() == 3


class TestOverdue:
    def test_the_first_old_job_without_dependents_is_found(self):
        depend(insert("failed"), on=insert("done"))
        old = insert("done")

        assert pruning.overdue(connection, 60, 10, []).id == old

    def test_the_search_ends_at_its_limit_or_at_a_new_job(self):
        insert("failed")
        insert(created_at=ago(0))
        insert("done")

        assert pruning.overdue(connection, 60, 1, []) == pruning.Overdue(None)
        assert pruning.overdue(connection, 60, 10, []) is None


def test_only_foreign_keys_that_prevent_deleting_a_job_keep_it():
    first, second, third = (insert("done") for _ in range(3))
    before = pruning.referring_tables(connection)
    run_sql(
        "CREATE TABLE receipt (id bigint PRIMARY KEY, parent bigint REFERENCES receipt,"
        " kept bigint REFERENCES django_pgqueue_job, cascading bigint REFERENCES django_pgqueue_job ON DELETE CASCADE)"
    )
    run_sql("INSERT INTO receipt VALUES (0, NULL, %s, NULL), (%s, %s, %s, %s)", [first, third, third, second, third])
    add_attempts(third, 1)

    assert set(pruning.referring_tables(connection)) - set(before) == {"receipt"}
    assert pruning.referred_to(connection, first, 10) == [second]
    assert pruning.next_job(connection, first) == second


class TestDeleteFinished:
    def test_a_job_whose_status_has_changed_since_it_was_selected_stays(self):
        assert pruning.delete_finished(connection, [insert("failed")], ["done"], 0) == 0

    @pytest.mark.parametrize(
        ("status", "keep_blocking", "deleted"), [("failed", True, 0), ("failed", False, 1), ("done", True, 1)]
    )
    def test_a_dead_letter_that_stops_its_group_is_kept_on_request(self, status, keep_blocking, deleted):
        job_id = insert(status, lane="order:a", lane_waits=True)

        assert pruning.delete_finished(connection, [job_id], [status], 0, keep_blocking=keep_blocking) == deleted

    @pytest.mark.parametrize(("statuses", "deleted"), [(["done"], 0), (["done", "cancelled"], 1)], ids=str)
    def test_a_cancelled_job_keeps_its_dependency_unless_cancelled_jobs_are_deleted_too(self, statuses, deleted):
        needed = insert("done")
        depend(insert("cancelled"), on=needed)

        assert pruning.delete_finished(connection, [needed], statuses, 0, keep_blocking=True) == deleted
