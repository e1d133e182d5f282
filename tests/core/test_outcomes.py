"""Which outcome an attempt has, given what its task raised."""

from dataclasses import replace
from itertools import combinations

import pytest

from django_pgqueue.core.outcomes import (
    MAX_SNOOZES,
    UNAVAILABLE_SECONDS,
    Cancelled,
    Claim,
    ClaimedJob,
    ErrorRecord,
    Expired,
    Failed,
    Held,
    Released,
    Retried,
    Snoozed,
    Succeeded,
    is_unstarted,
    outcome_for_error,
)
from django_pgqueue.core.task_options import TaskOptions
from django_pgqueue.exceptions import Cancel, Expire, Fail, Hold, Interrupted, Retry, Snooze, TaskTimeout, Unavailable

CLAIM = Claim(1, 1)
JOB = ClaimedJob(CLAIM, "worker", "default", "default", "a.b", "[]", "{}", 0, 1, 3, 0, 0, 0, 0, 0, None, None)
ERROR = ErrorRecord.plain(ValueError, "no")


def outcome(error, job=JOB, interrupted_for=None, rule=None, **options):
    return outcome_for_error(job, error, interrupted_for, rule, lambda: None, TaskOptions(**options))


@pytest.mark.parametrize(("attempts", "kind"), [(2, Retried), (3, Failed), (4, Failed)])
@pytest.mark.parametrize(("interrupted_for", "label"), [(None, "error"), (TaskTimeout, "timeout")])
def test_an_error_is_retried_while_attempts_are_left(attempts, kind, interrupted_for, label):
    result = outcome(ValueError(), JOB._replace(attempts=attempts), interrupted_for)

    assert (type(result), result.attempt_outcome) == (kind, label)


def test_an_interruption_by_the_worker_releases_the_job_whatever_the_task_raises():
    assert outcome(Fail(), interrupted_for=Interrupted) == Released(CLAIM, 0, started=True)


def test_an_outage_releases_the_job():
    assert outcome(Unavailable("down")) == Released(CLAIM, UNAVAILABLE_SECONDS, False, "down", was_called=True)


@pytest.mark.parametrize(("excess", "kind"), [(-1, Snoozed), (0, Failed), (1, Failed)])
def test_a_job_fails_when_it_has_snoozed_too_often(excess, kind):
    assert type(outcome(Snooze(5), JOB._replace(snoozes=MAX_SNOOZES + excess))) is kind


def test_an_invalid_snooze_delay_is_replaced_by_that_of_a_first_retry(monkeypatch):
    monkeypatch.setattr("django_pgqueue.core.outcomes.default_delay", {1: 15.0}.get)
    snooze = Snooze(5)
    snooze.delay = "soon"

    assert outcome(snooze) == Snoozed(CLAIM, 15.0, "the task asked to be run later")


def test_the_most_specific_listed_class_decides():
    assert type(outcome(KeyError(), cancel_on=(KeyError,), fail_on=(LookupError,))) is Cancelled
    assert type(outcome(KeyError(), cancel_on=(LookupError,), fail_on=(KeyError,))) is Failed


def test_listed_classes_override_neither_a_timeout_nor_the_tasks_own_decision():
    assert type(outcome(KeyError(), interrupted_for=TaskTimeout, fail_on=(KeyError,))) is Retried
    assert type(outcome(Retry(), fail_on=(BaseException,))) is Retried


def test_the_member_of_a_group_with_the_highest_precedence_decides():
    errors = [KeyError(), Fail(), Hold("why"), Retry(), Unavailable("down"), Snooze(5), Expire(), Cancel()]
    kinds = [Retried, Failed, Held, Retried, Released, Snoozed, Expired, Cancelled]

    for (first, kind), (second, _) in combinations(zip(errors, kinds, strict=True), 2):
        assert type(outcome(BaseExceptionGroup("", [second, first]))) is kind


def test_a_group_or_its_members_can_be_listed():
    group = ExceptionGroup("", [KeyError(), ValueError()])

    assert type(outcome(group, fail_on=(ExceptionGroup,))) is Failed
    assert type(outcome(group, cancel_on=(KeyError,), fail_on=(ValueError,))) is Failed


@pytest.mark.parametrize("count", [1, 30])
def test_the_traceback_of_a_group_shows_the_deciding_member_once(count):
    traceback = outcome(BaseExceptionGroup("several", [*[Cancel()] * count, ValueError("decides")])).error.traceback

    assert "several" in traceback
    assert traceback.count("ValueError: decides") == 1


def test_a_backoff_function_can_give_up_but_its_own_error_does_not():
    assert type(outcome(KeyError(), rule=lambda *args, **kwargs: None)) is Failed
    assert type(outcome(KeyError(), rule=lambda *args, **kwargs: 1 / 0)) is Retried


def test_only_a_claim_that_never_called_its_task_is_unstarted():
    unstarted = [Released(CLAIM), Expired(CLAIM), Failed(CLAIM, ERROR, was_called=False)]
    started = [Released(CLAIM, started=True), Released(CLAIM, was_called=True), Failed(CLAIM, ERROR), Succeeded(CLAIM)]

    assert list(filter(is_unstarted, unstarted + started)) == unstarted


def test_claims_differ_by_token_only_if_both_have_one():
    first, second = Claim.with_token(1, 1, 7), Claim.with_token(1, 1, 8)

    assert first == CLAIM == second == Claim.with_token(1, 1, 8)
    assert first != second
    assert Claim.with_token(1, 2, 7) != first != Claim.with_token(1, 2, 7)
    assert (first != CLAIM) is False


@pytest.mark.parametrize(
    ("version", "attempts", "snoozes", "releases"), [(1, 1, 0, 0), (18, 3, 5, 5), (5, 1, 2, 1), (4, 1, 0, 1)]
)
def test_releases_are_the_claims_that_were_neither_attempts_nor_snoozes(version, attempts, snoozes, releases):
    assert JOB._replace(claim=Claim(1, version), attempts=attempts, snoozes=snoozes).releases == releases


GROUP_OPTIONS = TaskOptions(cancel_on=(KeyError,), fail_on=(ValueError,))


def outcome_of_group(members, options=GROUP_OPTIONS):
    return outcome_for_error(JOB, ExceptionGroup("tasks", members), None, 0, lambda: None, options)


@pytest.mark.parametrize(
    ("members", "kind"),
    [
        ([Cancel(), KeyError()], Cancelled),
        ([ExceptionGroup("inner", [ValueError()])], Failed),
        ([Cancel(), Snooze(1)], Snoozed),
        ([Snooze(1), Retry()], Retried),
        ([Retry(), Fail()], Failed),
        ([Fail(), OSError()], Retried),
    ],
)
def test_the_most_serious_member_of_a_group_decides(members, kind):
    assert type(outcome_of_group(members)) is type(outcome_of_group(members[::-1])) is kind


def test_a_real_error_is_recorded_among_any_number_of_decisions():
    record = outcome_of_group([*(Cancel("gone") for _ in range(20)), OSError("disk")]).error

    assert record.summary == "OSError: disk"
    assert "OSError: disk" in record.traceback and "gone" in record.traceback


def test_a_task_may_list_the_group_itself():
    assert isinstance(outcome_of_group([OSError()], TaskOptions(fail_on=(ExceptionGroup,))), Failed)


@pytest.mark.parametrize(
    ("args", "start"), [((), "sys.exit()"), ((0,), "0 (sys.exit()"), (("No.",), "No. (sys.exit()")]
)
@pytest.mark.parametrize("attempts", [1, 3])
def test_the_error_of_an_exit_says_why_it_is_a_failure(args, start, attempts):
    error = SystemExit(*args)
    plain = ErrorRecord.of(error)

    record = outcome(error, JOB._replace(attempts=attempts)).error

    assert record.message.startswith(f"{start} in a task is a failure, even with status 0")
    assert replace(record, message=plain.message) == plain


def test_an_exit_that_cancels_its_job_is_not_called_a_failure():
    assert outcome(SystemExit(0), cancel_on=(SystemExit,)).error.message == "0"
