"""The if_exists policies for a job key that is in use: keep, replace, debounce and error."""

from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.tasks.exceptions import InvalidTask
from django.utils import timezone

from django_pgqueue import task
from django_pgqueue.core.outcomes import ErrorRecord, Retried
from django_pgqueue.exceptions import JobKeyHeld
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.models import Mark
from tests.support.app.tasks import add, nothing, send_one_receipt, update_search
from tests.support.features.limits import admit, finish_job, run_next
from tests.support.helpers import (
    InThread,
    claim_one,
    expire_lease,
    make_due,
    pid_of,
    row,
    second_connection,
    sql,
    wait_for_waiter,
)

replacing = send_one_receipt.using(if_exists="replace")


def seconds_until_due(result):
    """Return the seconds from the job's creation until it is due."""
    available_at, created_at = row(result.job_id, "available_at", "created_at")
    return round((available_at - created_at).total_seconds())


@pytest.mark.django_db
class TestReplace:
    def test_unstarted_job_gets_new_arguments_priority_and_time(self):
        first = replacing.enqueue(1, text="old")
        tomorrow = timezone.now() + timedelta(days=1)

        second = replacing.using(priority=5, run_after=tomorrow).enqueue(1, text="new")

        assert (second.job_id, second.created, second.kwargs) == (first.job_id, False, {"text": "new"})
        assert row(first.job_id, "priority", "available_at") == (5, tomorrow)

    def test_started_job_keeps_arguments_until_finished(self):
        replacing.enqueue(1, text="old")
        claim = claim_one().claim

        assert replacing.enqueue(1, text="new").kwargs == {"text": "old"}

        finish_job(claim, Retried, 60.0, ErrorRecord.plain(ValueError, "no"))
        assert replacing.enqueue(1, text="new").kwargs == {"text": "old"}

    def test_replaced_job_keeps_queue_position(self):
        first = replacing.enqueue(1, text="old")
        due = row(first.job_id, "available_at")

        replacing.enqueue(1, text="new")
        assert row(first.job_id, "available_at") == due

        replacing.using(priority=1).enqueue(1, text="new")  # A new priority moves it to the back.
        assert row(first.job_id, "available_at") > due

    def test_held_job_stays_held(self):
        first = replacing.enqueue(1, text="old")
        Job.objects.hold()

        replacing.enqueue(1, text="new")

        assert row(first.job_id, "status", "kwargs") == ("held", {"text": "new"})


@pytest.mark.django_db
class TestDebounce:
    def test_each_call_postpones_job(self):
        first = update_search.enqueue(7, "a")
        assert seconds_until_due(first) == 30
        Job.objects.update(created_at=timezone.now() - timedelta(seconds=100))

        second = update_search.enqueue(7, "b")

        assert (second.job_id, second.args) == (first.job_id, [7, "b"])
        assert seconds_until_due(first) == 130
        assert run_jobs() == []

    def test_max_delay_limits_postponement(self):
        first = update_search.enqueue(7, "a")
        Job.objects.update(created_at=timezone.now() - timedelta(seconds=290))

        update_search.enqueue(7, "b")
        assert seconds_until_due(first) == 300

        Job.objects.update(created_at=timezone.now() - timedelta(seconds=400))
        update_search.enqueue(7, "c")
        assert [ran.args for ran in run_jobs()] == [[7, "c"]]

    def test_call_without_key_is_not_delayed(self):
        update_search.enqueue(None, "a")

        assert len(run_jobs()) == 1


@pytest.mark.django_db
def test_error_policy_raises_while_key_is_held():
    strict = send_one_receipt.using(if_exists="error")
    first = strict.enqueue(1)

    with pytest.raises(JobKeyHeld, match=f"Job {first.job_id} has the key 'receipt:1'"):
        strict.enqueue(1)

    assert strict.enqueue(2).created  # the transaction is still usable


@pytest.mark.parametrize(
    ("settings", "message"),
    {
        "unknown policy": (
            {"if_exists": "ignore"},
            "if_exists must be 'keep', 'replace', 'debounce', 'error', not 'ignore'",
        ),
        "no delay": ({"if_exists": "debounce"}, "needs a delay and a max_delay, such as delay=30"),
        "no max_delay": ({"if_exists": "debounce", "delay": 30}, "needs a delay and a max_delay"),
        "only a delay": ({"delay": 30}, "delay and max_delay require if_exists='debounce'"),
        "max_delay too short": ({"if_exists": "debounce", "delay": 30, "max_delay": 10}, "no greater than max_delay"),
        "wrong type": ({"if_exists": "debounce", "delay": "soon", "max_delay": 60}, "must be seconds, a timedelta"),
    }.values(),
)
def test_invalid_options_are_rejected_at_definition(settings, message):
    with pytest.raises(InvalidTask, match=message):
        task(job_key="a", **settings)(noop)


def test_debounce_rejects_run_after():
    with pytest.raises(InvalidTask, match="cannot be combined with run_after"):
        update_search.using(run_after=timezone.now())


def test_if_exists_requires_job_key():
    with pytest.raises(ValueError, match=r"tasks\.nothing: if_exists='error' needs a job_key"):
        nothing.using(if_exists="error").enqueue()


def test_enqueue_many_rejects_replace():
    with pytest.raises(ValueError, match="enqueue_many\\(\\) only supports if_exists='keep'"):
        replacing.enqueue_many([[1]])


def noop():
    """A function to decorate."""


@pytest.mark.django_db
@pytest.mark.parametrize("if_exists", ["keep", "replace", "debounce", "error"])
def test_conflict_leaves_transaction_and_other_tasks_intact(if_exists):
    delays = {"delay": 30, "max_delay": 60} if if_exists == "debounce" else {}
    other = add.using(job_key="k").enqueue(1, 2)
    mine = nothing.using(job_key="k", if_exists=if_exists, **delays)
    first = mine.enqueue()

    with transaction.atomic():
        Mark.objects.create(note="before")
        with suppress(JobKeyHeld):
            assert mine.enqueue().job_id == first.job_id
        Mark.objects.create(note="after")

    assert (Mark.objects.count(), Job.objects.count()) == (2, 2)
    assert row(other.job_id, "args", "status") == ([1, 2], "pending")


@pytest.mark.django_db
def test_job_failed_by_recovery_releases_key():
    first = send_one_receipt.enqueue(1)
    Job.objects.update(max_attempts=1)
    claim_one()
    expire_lease(first.job_id)
    assert not send_one_receipt.enqueue(1).created

    Job.objects.recover()

    assert row(first.job_id, "status") == ("failed",)
    assert send_one_receipt.enqueue(1).created


# ---- Concurrency and ordering


@pytest.mark.django_db(transaction=True)
class TestConcurrency:
    def test_last_concurrent_replace_wins(self):
        """The second caller waits for the first caller's transaction."""
        first = replacing.enqueue(1, text="old")
        with transaction.atomic():
            replacing.enqueue(1, text="mine")
            other = InThread(lambda: replacing.enqueue(1, text="theirs"))
            wait_for_waiter(pid_of(connection))

        assert other.result().job_id == first.job_id
        assert row(first.job_id, "kwargs") == ({"text": "theirs"},)

    def test_replace_creates_new_job_if_holder_finishes(self):
        """Merging the call into a finished job would lose it."""
        first = replacing.enqueue(1, text="old")
        with second_connection() as worker:
            sql(worker, "BEGIN")
            sql(worker, "UPDATE django_pgqueue_job SET status = 'done', finished_at = now(), started_at = now()")
            other = InThread(lambda: replacing.enqueue(1, text="new"))
            wait_for_waiter(pid_of(worker))
            sql(worker, "COMMIT")

        assert other.result().created
        assert other.result().id != first.id

    def test_postponed_ordered_job_is_blocked_again(self):
        ordered = replacing.using(order_key="customer:7")
        first, second = ordered.enqueue(1), ordered.enqueue(2)
        assert admit() == [first.job_id]

        ordered.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(1)

        assert admit() == [second.job_id]
        make_due(first.job_id)
        assert [run_next(), run_next()] == [second.job_id, first.job_id]

    def test_replace_can_change_order_key(self):
        first = replacing.using(order_key="customer:7").enqueue(1)
        third = replacing.using(order_key="customer:7").enqueue(3)
        second = send_one_receipt.using(order_key="customer:7").enqueue(2)
        admit()

        replacing.using(order_key="customer:8").enqueue(1)

        replacing.using(order_key="customer:9").enqueue(3)

        assert row(first.job_id, "lane", "status") == ("order:customer:8", "blocked")
        assert admit() == [first.job_id, third.job_id, second.job_id]
