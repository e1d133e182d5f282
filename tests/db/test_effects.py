"""The statements behind ``once()``, in each order in which two executions and an operator can run them."""

from functools import partial

import pytest
from django.db import connection

from django_pgqueue.core.outcomes import Held
from django_pgqueue.db import effects
from django_pgqueue.models import Effect, Job
from tests.support.database.rows import HOUR, ago, from_now, locked, unchanged, while_committing
from tests.support.helpers import claim_jobs, claim_one
from tests.support.jobs import enqueue_jobs, insert

pytestmark = pytest.mark.django_db
two_connections = pytest.mark.django_db(transaction=True)

FIRST, SECOND, THIRD = (effects.Execution("charge", token, None) for token in ("first", "second", "third"))
ENDINGS = {
    "happened": lambda: effects.happened(connection, FIRST, "1"),
    "happened without result": lambda: effects.happened_without_result(connection, FIRST, "too large"),
    "unknown": lambda: effects.unknown(connection, FIRST, "timeout"),
    "not happened": lambda: effects.not_happened(connection, FIRST.key, FIRST.token),
    "confirmed": lambda: effects.answer_happened(connection, FIRST.key, FIRST.token, 2),
}


def effect(status="begun", key="charge", **columns):
    return Effect.objects.create(key=key, status=status, **{"token": "first"} | columns).pk


def execution_in_job(**columns):
    insert(**columns)
    return FIRST._replace(claim=claim_one().claim)


@pytest.mark.parametrize("status", ["begun", "unknown"])
def test_only_one_caller_takes_over_an_effect(status):
    effect(status)

    assert not effects.begin(connection, SECOND, seen=None)
    assert [effects.begin(connection, each, seen="first") for each in (SECOND, THIRD)] == [True, False]


@pytest.mark.parametrize("status", ["happened", "unstored"])
def test_an_effect_that_has_happened_is_neither_taken_over_nor_forgotten(status):
    with unchanged(effect(status), model=Effect):
        assert not effects.begin(connection, SECOND, seen="first")
        ENDINGS["unknown"]()
        ENDINGS["not happened"]()


def test_an_operators_answer_does_not_replace_a_stored_result():
    with unchanged(effect("happened", result=1), model=Effect):
        assert not ENDINGS["confirmed"]()


@pytest.mark.parametrize("name", ENDINGS)
def test_a_replaced_execution_changes_no_record(name):
    with unchanged(effect(token="second"), effect(key="refund"), model=Effect):
        assert not ENDINGS[name]()


def test_an_effect_that_is_taken_over_is_in_progress_for_its_new_owner():
    effect("unknown", job_id=insert("failed"), claim_version=7, began_at=ago(HOUR))

    for execution in (execution_in_job(), SECOND):
        assert effects.begin(connection, execution, seen="first")
        assert effects.find(connection, "charge").is_in_progress


@pytest.mark.parametrize(
    ("status", "job_status", "claim_version", "is_in_progress"),
    [
        ("begun", "running", 1, True),
        ("unknown", "running", 1, False),
        ("begun", "running", 2, False),
        ("begun", "pending", 1, False),
    ],
)
def test_an_effect_is_in_progress_while_its_attempt_runs(status, job_status, claim_version, is_in_progress):
    effect("happened", "refund", job_id=insert("running"))
    effect(status, job_id=insert(job_status, claim_version=claim_version), claim_version=1)

    assert effects.find(connection, "charge").is_in_progress == is_in_progress


def test_a_deleted_job_begins_no_effect_although_another_was_claimed_with_it():
    enqueue_jobs(2)
    deleted, _ = claim_jobs(2)
    Job.objects.filter(pk=deleted.job_id).delete()

    assert not effects.begin(connection, FIRST._replace(claim=deleted), seen=None)


@pytest.mark.parametrize(("needs_answer", "expires"), [(True, True), (True, False), (False, True)])
def test_a_job_is_listed_from_the_start_only_if_expiry_could_hide_a_question(needs_answer, expires):
    insert("held", expires_at=from_now(HOUR))
    execution = execution_in_job(expires_at=from_now(HOUR) if expires else None)

    effects.begin(connection, execution, seen=None, needs_answer=needs_answer)

    assert Effect.objects.get().held_jobs == ([execution.claim.job_id] if needs_answer and expires else [])


def test_a_job_is_held_once_and_only_for_its_effect():
    execution = execution_in_job()
    effect("unknown")

    with unchanged(effect("unknown", "refund"), model=Effect):
        effects.hold_for(connection, execution)
        effects.hold_for(connection, execution)

    assert Effect.objects.get(key="charge").held_jobs == [execution.claim.job_id]


def test_an_effect_needs_an_answer_while_it_is_open_and_holds_a_job():
    open_effect = effect("unknown", held_jobs=[insert("held"), insert("cancelled")])
    effect("unknown", "abandoned", held_jobs=[insert("cancelled")])
    effect("happened", "answered", held_jobs=[insert("held")])

    assert effects.unanswered(connection) == [(open_effect, 1)]


@two_connections
def test_a_job_is_not_held_for_an_effect_whose_answer_is_being_committed():
    claim = execution_in_job().claim
    effect("unknown", held_jobs=[claim.job_id])

    with locked(effect("unknown", "refund"), model=Effect, mode="UPDATE"):
        while_committing(ENDINGS["confirmed"], lambda: Job.objects.settle([Held(claim, "unknown", "charge")]))

    assert claim_one().id == claim.job_id


@two_connections
def test_pruning_deletes_only_old_unlocked_effects_without_a_job():
    old = partial(effect, "happened", began_at=ago(HOUR))
    before, with_job, busy, new = old("a"), old("b", job_id=insert("failed")), old("c"), effect(key="d")
    _, last, beyond = old("e"), old("f", job_id=0), old("g")

    with unchanged(before, with_job, busy, new, beyond, model=Effect), locked(busy, model=Effect):
        assert effects.prune(connection, before, 5, older_than=60) == (2, last, False)


def test_pruning_is_finished_at_new_effects_or_at_the_end():
    effect(job_id=insert(), began_at=ago(HOUR))

    assert effects.prune(connection, 0, 1, older_than=2 * HOUR).finished
    assert effects.prune(connection, 0, 2, older_than=60).finished


@pytest.mark.parametrize(
    ("name", "stored"),
    [
        ("happened", ("happened", 1, "")),
        ("confirmed", ("happened", 2, "")),
        ("happened without result", ("unstored", None, "too large")),
    ],
)
def test_a_late_outcome_is_stored_and_lets_the_held_jobs_run(name, stored):
    job_id = insert("held")
    effect("unknown", error="timeout", held_jobs=[job_id])

    assert ENDINGS[name]()

    assert Effect.objects.values_list("status", "result", "error").get(ended_at__isnull=False) == stored
    assert claim_one().id == job_id
