"""What an enqueue does if a live job has the job key: keep, replace, debounce, error."""

from contextlib import suppress
from datetime import timedelta

import pytest
from django.db import connection, transaction
from django.utils import timezone

from django_pgqueue import task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.core.outcomes import ErrorRecord, Retried
from django_pgqueue.exceptions import JobKeyHeld
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.db.limits.test_limits import admit, end, run_next
from tests.support.app.models import Mark
from tests.support.app.tasks import add, nothing, send_one_receipt, update_search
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
    """From its enqueue."""
    available_at, created_at = row(int(result.id), "available_at", "created_at")
    return round((available_at - created_at).total_seconds())


@pytest.mark.django_db
class TestReplace:
    def test_a_job_that_has_not_started_gets_the_newest_arguments_priority_and_time(self):
        first = replacing.enqueue(1, text="old")
        tomorrow = timezone.now() + timedelta(days=1)

        second = replacing.using(priority=5, run_after=tomorrow).enqueue(1, text="new")

        assert (second.id, second.created, second.kwargs) == (first.id, False, {"text": "new"})
        assert row(int(first.id), "priority", "available_at") == (5, tomorrow)

    def test_a_job_that_has_started_keeps_its_arguments_also_while_it_waits_for_a_retry(self):
        replacing.enqueue(1, text="old")
        claim = claim_one().claim

        assert replacing.enqueue(1, text="new").kwargs == {"text": "old"}

        end(claim, Retried, 60.0, ErrorRecord.plain(ValueError, "no"))
        assert replacing.enqueue(1, text="new").kwargs == {"text": "old"}

    def test_a_job_that_is_replaced_all_the_time_keeps_its_turn(self):
        first = replacing.enqueue(1, text="old")
        due = row(int(first.id), "available_at")

        replacing.enqueue(1, text="new")
        assert row(int(first.id), "available_at") == due

        replacing.using(priority=1).enqueue(1, text="new")  # among others whose turn is later
        assert row(int(first.id), "available_at") > due

    def test_a_held_job_stays_held(self):
        first = replacing.enqueue(1, text="old")
        Job.objects.hold()

        replacing.enqueue(1, text="new")

        assert row(int(first.id), "status", "kwargs") == ("held", {"text": "new"})


@pytest.mark.django_db
class TestDebounce:
    def test_a_job_runs_once_no_call_has_come_for_a_while(self):
        first = update_search.enqueue(7, "a")
        assert seconds_until_due(first) == 30
        Job.objects.update(created_at=timezone.now() - timedelta(seconds=100))

        second = update_search.enqueue(7, "b")

        assert (second.id, second.args) == (first.id, [7, "b"])
        assert seconds_until_due(first) == 130
        assert run_jobs() == []

    def test_it_waits_no_longer_than_the_longest_delay_after_the_first_call(self):
        first = update_search.enqueue(7, "a")
        Job.objects.update(created_at=timezone.now() - timedelta(seconds=290))

        update_search.enqueue(7, "b")
        assert seconds_until_due(first) == 300

        Job.objects.update(created_at=timezone.now() - timedelta(seconds=400))
        update_search.enqueue(7, "c")
        assert [ran.args for ran in run_jobs()] == [[7, "c"]]

    def test_a_call_without_a_key_runs_at_once(self):
        update_search.enqueue(None, "a")

        assert len(run_jobs()) == 1


@pytest.mark.django_db
def test_an_enqueue_may_be_refused_while_a_live_job_has_the_key():
    strict = send_one_receipt.using(if_exists="error")
    first = strict.enqueue(1)

    with pytest.raises(JobKeyHeld, match=f"Job {first.id} has the key 'receipt:1'"):
        strict.enqueue(1)

    assert strict.enqueue(2).created  # the transaction is still usable


@pytest.mark.parametrize(
    ("settings", "message"),
    {
        "unknown": ({"if_exists": "ignore"}, "if_exists must be 'keep', 'replace', 'debounce', 'error', not 'ignore'"),
        "no delay": ({"if_exists": "debounce"}, "needs a delay and a max_delay, such as delay=30"),
        "no longest": ({"if_exists": "debounce", "delay": 30}, "needs a delay and a max_delay"),
        "only a delay": ({"delay": 30}, "delay and max_delay require if_exists='debounce'"),
        "shorter": ({"if_exists": "debounce", "delay": 30, "max_delay": 10}, "no greater than max_delay"),
        "no time": ({"if_exists": "debounce", "delay": "30s", "max_delay": 60}, "must be seconds or a timedelta"),
    }.values(),
)
def test_what_cannot_work_is_refused_where_it_is_written(settings, message):
    with pytest.raises(InvalidTask, match=message):
        task(job_key="a", **settings)(print_nothing)


def test_a_debounced_task_takes_no_other_time():
    with pytest.raises(InvalidTask, match="cannot be combined with run_after"):
        update_search.using(run_after=timezone.now())


def test_without_a_job_key_there_is_nothing_to_look_for():
    with pytest.raises(ValueError, match=r"tasks\.nothing: if_exists='error' needs a job_key"):
        nothing.using(if_exists="error").enqueue()


def test_many_jobs_replace_nothing():
    with pytest.raises(ValueError, match="enqueue_many\\(\\) keeps the jobs that exist"):
        replacing.enqueue_many([[1]])


def print_nothing():
    """A task needs a function."""


@pytest.mark.django_db
@pytest.mark.parametrize("if_exists", ["keep", "replace", "debounce", "error"])
def test_the_callers_transaction_goes_on_and_no_job_of_another_task_is_touched(if_exists):
    delays = {"delay": 30, "max_delay": 60} if if_exists == "debounce" else {}
    other = add.using(job_key="k").enqueue(1, 2)
    mine = nothing.using(job_key="k", if_exists=if_exists, **delays)
    first = mine.enqueue()

    with transaction.atomic():
        Mark.objects.create(note="before")
        with suppress(JobKeyHeld):
            assert mine.enqueue().id == first.id
        Mark.objects.create(note="after")

    assert (Mark.objects.count(), Job.objects.count()) == (2, 2)
    assert row(int(other.id), "args", "status") == ([1, 2], "pending")


@pytest.mark.django_db
def test_a_job_whose_worker_has_died_for_good_holds_no_key():
    first = send_one_receipt.enqueue(1)
    Job.objects.update(max_attempts=1)
    claim_one()
    expire_lease(int(first.id))
    assert not send_one_receipt.enqueue(1).created

    Job.objects.recover()

    assert row(int(first.id), "status") == ("failed",)
    assert send_one_receipt.enqueue(1).created


# ---- beside others


@pytest.mark.django_db(transaction=True)
class TestBesideOthers:
    def test_of_two_callers_the_last_wins_and_neither_fails(self):
        """The second waits for the transaction of the first."""
        first = replacing.enqueue(1, text="old")
        with transaction.atomic():
            replacing.enqueue(1, text="mine")
            other = InThread(lambda: replacing.enqueue(1, text="theirs"))
            wait_for_waiter(pid_of(connection))

        assert other.result().id == first.id
        assert row(int(first.id), "kwargs") == ({"text": "theirs"},)

    def test_a_job_that_ends_meanwhile_makes_room_for_another(self):
        """The newest call would be lost if it were taken for that of a job that is over."""
        first = replacing.enqueue(1, text="old")
        with second_connection() as worker:
            sql(worker, "BEGIN")
            sql(worker, "UPDATE django_pgqueue_job SET status = 'done', finished_at = now(), started_at = now()")
            other = InThread(lambda: replacing.enqueue(1, text="new"))
            wait_for_waiter(pid_of(worker))
            sql(worker, "COMMIT")

        assert other.result().created
        assert other.result().id != first.id

    def test_a_job_in_an_order_goes_back_into_its_line(self):
        ordered = replacing.using(order_key="customer:7")
        first, second = ordered.enqueue(1), ordered.enqueue(2)
        assert admit() == [int(first.id)]

        ordered.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(1)

        assert admit() == [int(second.id)]
        make_due(int(first.id))
        assert [run_next(), run_next()] == [int(second.id), int(first.id)]

    def test_a_job_may_move_to_another_line(self):
        first = replacing.using(order_key="customer:7").enqueue(1)
        third = replacing.using(order_key="customer:7").enqueue(3)
        second = send_one_receipt.using(order_key="customer:7").enqueue(2)
        admit()

        replacing.using(order_key="customer:8").enqueue(1)

        replacing.using(order_key="customer:9").enqueue(3)

        assert row(int(first.id), "lane", "status") == ("order:customer:8", "blocked")
        assert admit() == [int(first.id), int(third.id), int(second.id)]
