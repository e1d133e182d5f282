"""An effect outside of the database happens once, and where nobody knows whether it has, that is said and decided."""

import asyncio
import json
import threading
import unittest
from datetime import timedelta
from uuid import uuid4

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import OperationalError, connection, transaction
from django.test import TestCase
from django.utils import timezone

from django_pgqueue import Fail, aonce, effects, once
from django_pgqueue.core.outcomes import Failed, Held, Retried, Snoozed, Succeeded
from django_pgqueue.db import effects as statements
from django_pgqueue.exceptions import Hold, TaskTimeout
from django_pgqueue.execution import attempt
from django_pgqueue.models import Effect, Job
from django_pgqueue.testing import run_jobs
from tests.support.app import tasks
from tests.support.app.models import Mark
from tests.support.helpers import (
    InThread,
    claim_one,
    database_alias,
    enqueue,
    here,
    make_due,
    pid_of,
    row,
    second_connection,
    sql,
    wait_until,
)
from tests.worker.slots.test_event_loop import submit as give_async
from tests.worker.slots.test_slots import ended, submit

committing = pytest.mark.django_db(transaction=True)


class Gateway:
    """The other side: it counts what it is asked, and answers as it is told."""

    def __init__(self, *answers):
        self.calls = 0
        self._answers = list(answers)

    def charge(self, cents=4200):
        self.calls += 1
        answer = self._answers.pop(0) if self._answers else {"id": self.calls, "cents": cents}
        if isinstance(answer, BaseException):
            raise answer
        return answer


def recorded(key="charge"):
    return Effect.objects.filter(key=key).values_list("status", flat=True).first()


def attempt_to(action, task=tasks.act):
    """Make one attempt of a new job that does *action*, and return its outcome."""
    name = f"effect {id(action)}"
    tasks.ACTS[name] = action
    job_id = int(task.enqueue(name).id)
    outcome = attempt.run(claim_one(), 0).outcome
    Job.objects.settle([outcome])
    return job_id, outcome


def again(job_id):
    make_due(job_id)
    outcome = attempt.run(claim_one(), 0).outcome
    Job.objects.settle([outcome])
    return outcome


# ---- once


@pytest.mark.django_db
def test_a_second_call_has_the_result_of_the_first():
    gateway = Gateway()

    first = once("charge", gateway.charge, cents=700)
    second = once("charge", gateway.charge, cents=700)

    assert first == second == {"id": 1, "cents": 700}
    assert (gateway.calls, recorded()) == (1, "happened")


@pytest.mark.django_db
@pytest.mark.parametrize("result", [None, (1, "a"), 1.5, "ä", {"a": [None]}])
def test_both_calls_return_the_same_types(result):
    assert repr(once("charge", Gateway(result).charge)) == repr(once("charge", Gateway().charge))


@pytest.mark.django_db
def test_other_keys_are_other_effects():
    gateway = Gateway()

    assert once("first", gateway.charge) != once("second", gateway.charge)


@pytest.mark.parametrize(
    ("call", "error", "said"),
    [
        (lambda: once("", print), ValueError, "1 to 255 characters"),
        (lambda: once("x" * 256, print), ValueError, "1 to 255 characters"),
        (lambda: once("a\0", print), ValueError, "1 to 255 characters"),
        (lambda: once(102, print), ValueError, "not 102"),
        (lambda: once("a", 5), TypeError, "calls a function"),
        (lambda: once("a", print, unknown="retry"), ValueError, "'repeat', 'hold' or 'fail'"),
        (lambda: once("a", print, nothing_happened=["x"]), TypeError, "exception classes"),
        (lambda: once("a", asyncio.sleep, 1), TypeError, "aonce"),
        (lambda: async_to_sync(aonce)("a", print), TypeError, "sync_to_async"),
    ],
)
def test_a_wrong_call_is_refused_before_anything_happens(call, error, said):
    with pytest.raises(error, match=said):
        call()


@pytest.mark.django_db
def test_a_result_that_cannot_be_stored_does_not_let_the_effect_happen_again():
    gateway = Gateway(object())

    with pytest.raises(Fail, match="has happened, but its result cannot be stored"):
        once("charge", gateway.charge)
    with pytest.raises(Fail, match="its result is missing"):
        once("charge", gateway.charge)

    assert (gateway.calls, recorded()) == (1, "unstored")


# ---- when nobody knows


@committing
def test_what_the_next_attempt_does_when_the_call_raised():
    said = {}
    for unknown in ("repeat", "hold", "fail"):
        gateway = Gateway(TimeoutError("no answer"))
        job_id, first = attempt_to(lambda: once(unknown, gateway.charge, unknown=unknown)["id"])  # noqa: B023
        assert type(first) is Retried
        assert recorded(unknown) == "unknown"
        second = again(job_id)
        said[unknown] = type(second), gateway.calls, *row(job_id, "status", "attempts"), recorded(unknown)

    assert said == {
        "repeat": (Succeeded, 2, "done", 2, "happened"),
        "hold": (Held, 1, "held", 1, "unknown"),  # the attempt is refunded
        "fail": (Failed, 1, "failed", 2, "unknown"),
    }
    assert (
        "It is unknown whether the effect 'hold' happened: TimeoutError: no answer"
        in Job.objects.get(status="held").last_error
    )


@committing
@pytest.mark.parametrize("answer", ["happened", "not happened", "not happened, and begun again"])
def test_a_job_is_not_held_for_a_question_that_was_answered_a_moment_ago(answer):
    gateway = Gateway(TimeoutError())
    job_id, _ = attempt_to(lambda: once("charge", gateway.charge, unknown="hold"))
    make_due(job_id)
    outcome = attempt.run(claim_one(), 0).outcome
    token = Effect.objects.get().token

    if answer == "happened":
        assert statements.answer_happened(connection, "charge", token, 7)
    else:
        assert statements.not_happened(connection, "charge", token)
    if answer.endswith("again"):
        assert statements.begin(connection, statements.Execution("charge", "another", None), None)
    Job.objects.settle([outcome])

    assert (type(outcome), *row(job_id, "status", "attempts")) == (Held, "pending", 1)


@pytest.mark.django_db
def test_an_exception_may_prove_that_nothing_happened():
    gateway = Gateway(ConnectionRefusedError(), TimeoutError())

    for error in (ConnectionRefusedError, TimeoutError, Hold):
        with pytest.raises(error):
            once("charge", gateway.charge, nothing_happened=ConnectionRefusedError, unknown="hold")

    assert gateway.calls == 2


@committing
def test_the_process_died_in_between():
    """Nothing records how it ended. While the lease lasts it is under way, and then nobody knows."""
    job_id, _ = attempt_to(lambda: None)
    make = statements.Execution("charge", "a", attempt.Claim(job_id, 1))
    assert statements.begin(connection, make, None)
    here(
        "UPDATE django_pgqueue_job SET status = 'running', finished_at = NULL, lease_until = now() WHERE id = %s",
        [job_id],
    )
    assert statements.find(connection, "charge").is_in_progress

    Job.objects.filter(pk=job_id).update(claim_version=2)

    assert not statements.find(connection, "charge").is_in_progress
    with pytest.raises(Fail, match="It is unknown"):
        once("charge", Gateway().charge, unknown="fail")


# ---- who may record the end


@committing
def test_who_began_it_records_its_end_unless_another_has_begun_since():
    first, second = (statements.Execution("charge", token, None) for token in ("first", "second"))
    assert statements.begin(connection, first, None)
    assert not statements.begin(connection, second, None)
    assert statements.begin(connection, second, "first")

    assert not statements.happened(connection, first, "1")
    assert statements.happened(connection, second, "2")
    statements.unknown(connection, second, "late")
    assert not statements.not_happened(connection, "charge", "second")

    assert Effect.objects.get().result == 2


@committing
def test_a_late_truth_is_kept_though_a_person_has_said_that_nothing_happened():
    beginning = statements.Execution("charge", "first", None)
    statements.begin(connection, beginning, None)
    assert statements.not_happened(connection, "charge", "first")

    assert statements.happened(connection, beginning, "1")

    assert recorded() == "happened"


@committing
def test_the_end_is_recorded_again_and_again_while_the_database_is_away(monkeypatch):
    happened, tries = statements.happened, []

    def fail_twice(*args, **kwargs):
        tries.append(1)
        if len(tries) < 3:
            raise OperationalError("the server has gone away")
        return happened(*args, **kwargs)

    monkeypatch.setattr(statements, "happened", fail_twice)
    monkeypatch.setattr(effects.time, "sleep", lambda seconds: None)

    once("charge", Gateway().charge)

    assert recorded() == "happened"


@committing
def test_a_value_is_returned_even_if_it_cannot_be_recorded(monkeypatch, caplog):
    """To raise would only let the effect happen again."""

    def fail(*args, **kwargs):
        raise OperationalError("the server has gone away")

    monkeypatch.setattr(statements, "happened", fail)
    monkeypatch.setattr(effects, "RECORD_SECONDS", -1)

    assert once("charge", Gateway().charge)["id"] == 1

    assert recorded() == "begun"
    assert "Could not record the outcome of effect 'charge'" in caplog.text


# ---- two that meet


@committing
@pytest.mark.parametrize("times", [5, pytest.param(50, marks=pytest.mark.slow)])
def test_of_two_that_meet_one_calls_and_the_other_has_its_result(times):
    for number in range(times):
        gateway, barrier = Gateway(), threading.Barrier(2)

        def call(number=number, gateway=gateway, barrier=barrier):
            barrier.wait()
            return once(f"charge {number}", gateway.charge)

        results = [actor.result() for actor in (InThread(call), InThread(call))]

        assert (results, gateway.calls) == ([{"id": 1, "cents": 4200}] * 2, 1)


@committing
def test_who_has_waited_in_vain_is_run_later_without_an_attempt(monkeypatch):
    monkeypatch.setattr(effects, "WAIT_SECONDS", -1)
    statements.begin(connection, statements.Execution("charge", "first", None), None)
    gateway = Gateway()

    _, outcome = attempt_to(lambda: once("charge", gateway.charge))

    assert (type(outcome), gateway.calls) == (Snoozed, 0)


@pytest.mark.direct
@committing
def test_nothing_is_open_while_the_function_runs():
    """No transaction, and no session but the one that the thread has anyway."""
    states = []

    def look():
        with second_connection() as observer:
            states.extend(
                sql(
                    observer,
                    "SELECT state FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
                    " AND backend_type = 'client backend'",
                )
            )

    once("plain", look)
    with transaction.atomic():
        Mark.objects.create(note="before")
        once("atomic", look)

    assert states == [("idle",), ("idle in transaction",)]


# ---- open transactions


@committing
def test_the_record_stays_when_the_transaction_is_rolled_back():
    gateway = Gateway()

    with pytest.raises(ZeroDivisionError), transaction.atomic():
        once("charge", gateway.charge)
        1 / 0  # noqa: B018

    assert once("charge", gateway.charge)["id"] == gateway.calls == 1


@committing
def test_the_function_cannot_write_where_a_transaction_is_open():
    def charge_and_save():
        gateway.charge()
        Mark.objects.create(note="paid")

    gateway = Gateway()
    with transaction.atomic():
        Mark.objects.create(note="before")
        with pytest.raises(Fail, match="cannot write to a database on which a transaction is open") as caught:
            once("charge", charge_and_save)
        Mark.objects.create(note="after")  # the caller's transaction is as it was

    assert "read-only transaction" in str(caught.value.__cause__)
    assert set(Mark.objects.values_list("note", flat=True)) == {"before", "after"}
    assert recorded() == "unknown"


@committing
def test_the_function_can_read_there_and_the_caller_saves_from_its_result():
    with transaction.atomic():
        Mark.objects.create(note="before")
        once("count", Mark.objects.count)
        Mark.objects.create(note=f"{once('count', print)} before")

    assert Mark.objects.filter(note="1 before").exists()


@committing
def test_a_write_that_the_function_swallows_leaves_the_transaction_usable():
    def swallow():
        try:
            Mark.objects.create(note="lost")
        except Exception:
            return "swallowed"

    with transaction.atomic():
        assert once("charge", swallow) == "swallowed"
        Mark.objects.create(note="after")

    assert Mark.objects.get().note == "after"


@committing
def test_outside_of_a_transaction_the_function_writes_as_usual():
    once("charge", lambda: Mark.objects.create(note="paid").note)

    assert Mark.objects.get().note == "paid"


@committing
def test_a_transaction_that_django_rolls_back_still_is():
    with transaction.atomic():
        Mark.objects.create(note="lost")
        transaction.set_rollback(True)
        once("charge", Gateway().charge)

    assert (Mark.objects.count(), recorded()) == (0, "happened")


@committing
def test_a_function_that_closes_the_connection_has_happened_all_the_same():
    here("BEGIN")

    once("charge", connection.close)

    assert recorded() == "happened"


@committing
def test_a_transaction_begun_by_sql_is_open_too():
    here("BEGIN")
    with pytest.raises(Fail):
        once("charge", lambda: Mark.objects.create(note="paid").pk)
    here("ROLLBACK")

    assert recorded() == "unknown"


@committing
def test_a_broken_transaction_lets_nothing_begin():
    gateway = Gateway()
    with transaction.atomic():
        with pytest.raises(Exception, match="division by zero"):
            here("SELECT 1 / 0")
        with pytest.raises(Exception, match="transaction is aborted"):
            once("charge", gateway.charge)
        transaction.set_rollback(True)

    assert (gateway.calls, recorded()) == (0, None)


@committing
def test_the_drivers_prepared_statements_do_not_matter(monkeypatch):
    with database_alias("prepared", prepare_threshold=0) as prepared, transaction.atomic(using="prepared"):
        here("SELECT 1")
        monkeypatch.setattr(effects, "_default_database", lambda: "prepared")
        assert once("charge", Gateway().charge) == once("charge", Gateway().charge)
        assert pid_of(prepared) != pid_of(connection)


# ---- tests, atomic tasks, async tasks


class ShopTest(TestCase):
    """As a project tests its tasks."""

    def test_a_task_in_a_test(self):
        gateway = Gateway()
        tasks.ACTS["charge"] = lambda: once("charge", gateway.charge)["id"] + Mark.objects.count()
        tasks.act.enqueue("charge")
        tasks.act.enqueue("charge")

        ran = run_jobs()

        self.assertEqual([(each.status, each.return_value) for each in ran], [("SUCCESSFUL", 1)] * 2)
        self.assertEqual(tasks.act.call("charge"), 1)
        self.assertEqual((gateway.calls, recorded()), (1, "happened"))

    def test_the_function_may_write_unless_the_task_itself_has_a_transaction_open(self):
        once("free", lambda: Mark.objects.create(note="paid").note)
        with transaction.atomic(), self.assertRaises(Fail):
            once("bound", lambda: Mark.objects.create(note="lost").note)
        self.assertEqual(Mark.objects.get().note, "paid")

    def test_an_atomic_task(self):
        tasks.ACTS["charge"] = lambda: once("charge", lambda: Mark.objects.create(note="paid").pk)
        tasks.act_atomically.enqueue("charge")

        [ran] = run_jobs()

        self.assertEqual((ran.status, ran.errors[0].exception_class), ("FAILED", Fail))


@committing
def test_a_test_leaves_nothing_behind():
    result = unittest.TestResult()
    unittest.TestSuite([ShopTest("test_a_task_in_a_test")]).run(result)

    assert (result.testsRun, result.errors, result.failures) == (1, [], [])
    assert not Effect.objects.exists()


@committing
def test_an_atomic_task_keeps_the_record_when_it_is_rolled_back(make_slots):
    gateway = Gateway()

    def charge_and_fail():
        once("charge", gateway.charge)
        raise LookupError

    slots = make_slots(1)
    first = ended(submit(slots, charge_and_fail, tasks.act_atomically))
    second = ended(submit(slots, lambda: once("charge", gateway.charge)["id"], tasks.act_atomically))

    assert type(first.outcome) is Retried
    assert (second.outcome.result, gateway.calls) == ("1", 1)


@committing
def test_an_async_task(make_slots):
    calls = []

    async def charge():
        calls.append(await Mark.objects.acount())
        return len(calls)

    async def act():
        return [
            await aonce("charge", charge),
            await aonce("charge", charge),
            await sync_to_async(once)("sync", len, "ab"),
        ]

    [job] = give_async(make_slots(1), act)

    assert json.loads(ended(job).outcome.result) == [1, 1, 2]


@committing
def test_aonce_in_an_open_transaction_is_refused():
    with transaction.atomic(), pytest.raises(RuntimeError, match="open transaction"):
        async_to_sync(aonce)("charge", asyncio.sleep, 0)

    assert recorded() is None


# ---- interruptions


@committing
def test_an_interruption_that_comes_too_late_is_raised_after_the_end_is_recorded(make_slots, monkeypatch):
    happened, is_ending, may_end = statements.happened, threading.Event(), threading.Event()

    def stop(*args, **kwargs):
        is_ending.set()
        assert may_end.wait(30)
        return happened(*args, **kwargs)

    monkeypatch.setattr(statements, "happened", stop)
    job = submit(make_slots(1), lambda: (once("charge", Gateway().charge), spin()))
    is_ending.wait(30)

    job.code.interrupt(TaskTimeout)
    may_end.set()
    while job.attempted is None:
        job.code.interrupt(TaskTimeout)
        threading.Event().wait(0.05)

    assert (job.attempted.outcome.attempt_outcome, recorded()) == ("timeout", "happened")


def spin():
    while True:
        pass


@committing
def test_an_interruption_of_the_function_leaves_the_effect_unknown(make_slots):
    is_inside = threading.Event()
    job = submit(make_slots(1), lambda: once("charge", lambda: (is_inside.set(), spin())))
    is_inside.wait(30)

    job.code.interrupt(TaskTimeout)

    assert (ended(job).outcome.attempt_outcome, recorded()) == ("timeout", "unknown")


@committing
def test_an_async_function_that_is_cancelled_leaves_the_effect_unknown(make_slots):
    is_inside = threading.Event()

    async def charge():
        is_inside.set()
        await asyncio.Event().wait()

    [job] = give_async(make_slots(1), lambda: aonce("charge", charge))
    is_inside.wait(30)

    job.code.interrupt(TaskTimeout)

    assert (ended(job).outcome.attempt_outcome, recorded()) == ("timeout", "unknown")


@committing
def test_a_cancellation_does_not_keep_the_end_from_being_recorded(make_slots):
    """The thread that records it is busy when the task is cancelled."""

    async def charge():
        busy = asyncio.ensure_future(sync_to_async(threading.Event().wait)(0.1))
        await asyncio.sleep(0)
        asyncio.current_task().cancel()
        return busy is None

    [job] = give_async(make_slots(1), lambda: aonce("charge", charge))

    assert (type(ended(job).outcome), recorded()) == (Retried, "happened")


@committing
def test_a_cancelled_async_task_records_the_end_first(make_slots, monkeypatch):
    happened, is_ending, may_end = statements.happened, threading.Event(), threading.Event()

    def stop(*args, **kwargs):
        is_ending.set()
        assert may_end.wait(30)
        return happened(*args, **kwargs)

    async def charge():
        return 1

    monkeypatch.setattr(statements, "happened", stop)
    [job] = give_async(make_slots(1), lambda: aonce("charge", charge))
    is_ending.wait(30)

    job.code.interrupt(TaskTimeout)
    job.code.interrupt(TaskTimeout)
    may_end.set()

    assert (ended(job).outcome.attempt_outcome, recorded()) == ("timeout", "happened")


@committing
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("times", [15, pytest.param(400, marks=pytest.mark.slow)])
def test_wherever_an_interruption_falls_what_happened_is_recorded(make_slots, switching_often, times):
    """The function returns at once, so most interruptions arrive around its return."""
    slots = make_slots(1)
    for number in range(times):
        done = []
        is_near = threading.Event()

        def act(number=number, done=done, is_near=is_near):
            once(f"warm {number}", int)
            is_near.set()
            once(f"charge {number}", done.append, 1)
            spin()

        job = submit(slots, act)
        is_near.wait(30)
        threading.Event().wait((number % 20) / 4000)
        while job.attempted is None:
            job.code.interrupt(TaskTimeout)
            threading.Event().wait(0.05)
            if job.code._sent == 2 and job.attempted is None:
                job.code._sent = 1  # a destructor swallowed it; the product would replace the process

        status = recorded(f"charge {number}")
        assert status == "happened" if done else status in (None, "begun", "unknown"), (number, done, status)


# ---- deleting old ones


def old_effects(count, **changes):
    """Effects that began 31 days ago and have happened."""
    began = timezone.now() - timedelta(days=31)
    values = {"status": "happened", "began_at": began, "ended_at": began, **changes}
    return Effect.objects.bulk_create([Effect(key=f"old {uuid4()}", token="a", **values) for _ in range(count)])


@pytest.mark.django_db
def test_an_effect_stays_for_thirty_days_and_for_as_long_as_its_job():
    """A dead letter may be requeued at any time."""
    old_effects(3)
    old_effects(2, job_id=10**9)
    stay = [
        *old_effects(1, job_id=enqueue()),
        *old_effects(1, began_at=timezone.now() - timedelta(days=29)),
    ]

    pruned = statements.prune(connection, after=0, limit=4)
    rest = statements.prune(connection, after=pruned.last_id, limit=4)

    assert (pruned.deleted, pruned.finished, rest.deleted, rest.finished) == (4, False, 1, True)
    assert set(Effect.objects.all()) == set(stay)


@committing
def test_a_worker_deletes_old_effects(start_worker):
    old_effects(1_500)

    start_worker()

    wait_until(lambda: not Effect.objects.exists(), "the effects to be gone")
