"""What Celery's tracer decides becomes the outcome of the job."""

import logging
from datetime import UTC, datetime

import pytest
from celery import chord, signals
from celery.exceptions import Reject, TaskRevokedError, WorkerLostError
from celery.worker import state as worker_state
from celery.worker.request import Request

from django_pgqueue import registry
from django_pgqueue.contrib.celery import jobs, results
from django_pgqueue.core.task_options import effective_timeout
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app.models import Mark
from tests.support.helpers import backend, claim_one, expire_lease

from .helpers import TASKS, job_of, marks, recording, run_all
from .project import tasks

pytestmark = pytest.mark.django_db


@pytest.fixture
def define(app):
    """Return a function that makes a function a bound task with the given options, until the end of the test."""
    yield lambda function, **options: app.task(name="defined", bind=True, shared=False, lazy=False, **options)(function)
    del app.tasks["defined"]


def test_a_success_is_stored_in_the_result_backend_and_shown_on_the_job():
    result = tasks.add.delay(1, 2)

    run_jobs()

    assert (result.get(timeout=1), job_of(result).status, job_of(result).return_value) == (3, "done", 3)


def test_tasks_without_a_usable_signature_run(app):
    results = [tasks.render.delay(context=1), app.tasks["class_based"].delay(2)]

    run_jobs()

    assert [result.get(timeout=1) for result in results] == [1, 2]


def test_a_failure_is_a_dead_letter_with_the_tasks_own_error(caplog):
    result = tasks.fail.apply_async(link_error=tasks.errback.s())

    run_all()

    job = job_of(result)
    [attempt] = job.failed_attempts.all()
    assert (job.status, attempt.error_class) == ("failed", "builtins.ValueError")
    assert 'raise ValueError("wrong")' in attempt.traceback
    assert (result.state, marks()) == ("FAILURE", ["errback ValueError"])
    assert f"(celery:{TASKS}.fail) failed permanently" in caplog.text


def test_retries_inside_atomic_survive_the_rollback_and_stay_in_one_job():
    result = tasks.count_down.delay(7)

    run_jobs()

    job = Job.objects.get()
    assert (result.get(timeout=1), marks()) == (7, ["committed"])
    assert (job.status, job.args, job.attempts, job.failed_attempts.count()) == ("done", [0], 1, 0)


def test_polling_is_not_limited_by_the_queues_snoozes(monkeypatch):
    monkeypatch.setattr("django_pgqueue.core.outcomes.MAX_SNOOZES", 3)
    monkeypatch.setattr("django_pgqueue.contrib.celery.runner.POLLS_PER_RESET", 2)
    result = tasks.count_down.delay(7)

    run_jobs()

    assert (job_of(result).status, result.get(timeout=1)) == ("done", 7)


def test_the_backends_default_timeout_does_not_apply():
    assert effective_timeout(registry.find(f"celery:{TASKS}.add"), 60) is None


def test_the_line_of_a_retry_names_the_tasks_file(caplog):
    tasks.with_hooks.delay(1)

    run_jobs()

    assert f"(at {tasks.__file__}:" in caplog.text


def test_a_retry_after_an_error_is_a_failed_attempt():
    result = tasks.with_hooks.delay(1)

    run_jobs()

    assert "ConnectionError: down" in job_of(result).failed_attempts.get().traceback


class Declined(ConnectionError):
    """It can't be unpickled, because it doesn't pass its arguments on."""

    def __init__(self, code, text):
        super().__init__(f"{code} {text}")


class Refused(Exception):
    """Nor can this, and it has no base class that Celery could use instead."""

    def __init__(self, code, text):
        super().__init__(f"{code} {text}")


@pytest.mark.parametrize("error_class", [PermissionError, Declined, Refused])
def test_retries_and_the_last_attempt_are_recorded_as_one_cause(define, error_class):
    def pay(self):
        raise error_class(402, "no funds")

    result = define(pay, autoretry_for=[error_class], max_retries=2, default_retry_delay=0).delay()

    run_jobs()

    recorded = list(job_of(result).failed_attempts.values_list("error_class", "message", "fingerprint"))
    assert recorded == [recorded[0]] * 3 and recorded[0][0].endswith(error_class.__name__)


@pytest.mark.parametrize("error_class", [PermissionError, Declined, Refused])
def test_no_retry_for_an_expected_exception_is_recorded_as_a_failure(define, error_class):
    def pay(self):
        raise error_class(402, "no funds")

    result = define(
        pay, autoretry_for=[error_class], throws=(error_class,), max_retries=2, default_retry_delay=0
    ).delay()

    assert len(run_jobs()) == 3
    assert job_of(result).status == "cancelled"
    assert not job_of(result).failed_attempts.exclude(outcome="cancelled").exists()


def errors_in(caplog):
    return [record.name for record in caplog.records if record.levelno >= logging.ERROR]


def test_an_expected_exception_cancels_the_job_and_is_no_error(caplog):
    result = tasks.sell.apply_async([1], link_error=tasks.errback.s())

    run_jobs()

    job = job_of(result)
    assert (job.status, result.state, marks()) == ("cancelled", "FAILURE", ["errback KeyError"])
    assert "KeyError: 'sold out'" in job.last_error
    assert errors_in(caplog) == []


@pytest.mark.parametrize(("raised", "logger"), [("ValueError", "celery.app.trace"), ("Reject", "django_pgqueue")])
def test_a_failure_is_logged_as_an_error_once(caplog, raised, logger):
    tasks.fail.delay() if raised == "ValueError" else tasks.raise_control.delay(raised)

    run_jobs()

    assert errors_in(caplog) == [logger]


@pytest.mark.parametrize("call", [tasks.fail.si(), tasks.raise_control.si("Reject")], ids=["by Celery", "by the queue"])
def test_a_log_handler_that_sends_a_failing_task_does_not_feed_itself(call):
    class Handler(logging.Handler):
        def emit(self, record):
            call.delay()

    logging.root.addHandler(handler := Handler(logging.ERROR))
    try:
        call.delay()
        run_jobs()
    finally:
        logging.root.removeHandler(handler)

    assert list(Job.objects.values_list("status", flat=True)) == ["failed", "failed"]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("kind", ["chain", "chord"])
def test_a_callback_that_is_too_large_leaves_a_dead_letter(settings, kind):
    settings.TASKS = {"default": backend("default", MAX_JSON_BYTES=5_000)}
    large, callback = tasks.repeat.s("x", 6_000), tasks.show.s()
    (large | callback if kind == "chain" else chord([tasks.add.s(1, 2), large], callback)).delay()

    run_jobs()

    error = Job.objects.get(status="failed").last_error
    assert f"{TASKS}.show" in error and "MAX_JSON_BYTES" in error


def test_progress_in_a_transaction_is_reported_as_hidden(caplog):
    results._warn_about_progress.cache_clear()
    tasks.import_rows.delay()

    run_jobs()

    assert f"{TASKS}.import_rows calls update_state() in a transaction" in caplog.text


def test_the_pending_result_of_another_task_is_not_progress(caplog):
    results._warn_about_progress.cache_clear()
    result = tasks.store_pending.delay("another")

    run_jobs()

    assert (job_of(result).status, "update_state()" in caplog.text) == ("done", False)


def test_an_eager_call_is_not_warned_about_its_progress(caplog):
    results._warn_about_progress.cache_clear()

    tasks.import_rows.apply().get()

    assert "update_state()" not in caplog.text


def test_a_large_result_is_only_named_on_the_job():
    table = [["x" * 50] * 20] * 20
    result = tasks.render.delay(table)

    run_jobs()

    assert (result.get(timeout=1), job_of(result).return_value) == (table, "<list>")


def test_a_failed_result_has_its_traceback(app):
    app.conf.result_extended = True
    result = tasks.fail.delay()

    run_jobs()

    assert 'raise ValueError("wrong")' in result.traceback


def test_a_retry_can_change_the_delay_queue_and_priority():
    result = tasks.count_down.delay(1, countdown=3_600, queue="slow", priority=3, time_limit=9)

    run_jobs()

    job = job_of(result)
    assert (result.state, job.status, job.queue_name) == ("RETRY", "pending", "slow")
    assert (job.priority, job.timeout) == (3, 9)
    assert (job.available_at - job.claimed_at).total_seconds() > 3_500


@pytest.mark.parametrize("error", [None, OSError()])
def test_a_retry_in_decades_waits_for_the_longest_delay(define, caplog, error):
    def park(self):
        raise self.retry(exc=error, eta=datetime(2099, 1, 1, tzinfo=UTC))

    result = define(park).delay()
    run_jobs()

    job = job_of(result)
    assert (job.available_at - job.claimed_at).days >= 364
    assert "Unix time" not in caplog.text + (job.last_error or "")


def test_a_retry_keeps_the_queue_and_priority_that_an_operator_chose():
    result = tasks.count_down.delay(1, countdown=3_600)
    job_of(result).move(queue_name="slow", priority=3)

    run_jobs()

    assert (result.state, job_of(result).queue_name, job_of(result).priority) == ("RETRY", "slow", 3)


def test_each_retry_has_its_own_keyword_arguments_and_is_a_new_delivery(define):
    seen = []

    def poll(self, page):
        request, job = self.request, Job.objects.get()
        seen.append((page, request.delivery_info["redelivered"], request.is_eager, jobs.has_started(job)))
        assert request.hostname == jobs.node_name()
        self.retry(kwargs={"page": page + 1}, countdown=0 if page < 3 else 600, exc=KeyError())

    result = define(poll, throws=(KeyError,)).delay(page=1)
    run_jobs()

    job = job_of(result)
    assert seen == [(page, False, False, True) for page in (1, 2, 3)]
    assert (job.status, job.max_refunds, job.failed_attempts.count()) == ("pending", None, 0)


def test_a_retry_that_cannot_be_stored_fails_visibly():
    result = tasks.count_down.delay(1, queue="nowhere")

    run_jobs()

    assert (job_of(result).status, result.state) == ("failed", "FAILURE")
    assert "nowhere" in job_of(result).last_error


def test_a_retry_that_does_not_raise_runs_as_another_job():
    tasks.retry_without_raising.delay()

    run_jobs()

    assert marks() == ["run 0", "run 1"]


def test_a_replacement_with_the_same_id_is_no_retry(define):
    def replace(self):
        self.replace(tasks.add.s(1, 2))

    result = define(replace).delay()
    run_jobs()

    assert (result.get(timeout=1), Job.objects.filter(status="done").count()) == (3, 2)


def test_a_replacement_inside_atomic_survives_the_rollback():
    result = tasks.replace_in_transaction.delay()

    run_jobs()

    assert result.get(timeout=1) == 6


def test_other_calls_of_a_task_are_rolled_back_with_its_transaction():
    tasks.send_and_roll_back.delay()

    run_jobs()

    assert Job.objects.count() == 1


def test_hooks_and_signals_run_in_celerys_order_and_a_requeue_restores_the_retries():
    result = tasks.with_hooks.delay(2)
    run_jobs()
    first = marks()

    job_of(result).requeue()
    run_jobs()

    assert first == [
        *("task_prerun", "before_start", "call 0", "on_retry ConnectionError('down')", "task_retry", "task_postrun"),
        *("task_prerun", "before_start", "call 1", "on_failure ConnectionError('down')", "task_failure"),
        *("after_return FAILURE", "task_postrun"),
    ]
    assert marks() == first * 2


@pytest.mark.parametrize(
    ("raised", "status", "state"),
    [
        (["Ignore"], "done", "PENDING"),
        (["Reject", "no", False], "failed", "FAILURE"),
        (["Reject", "acknowledged already", True], "failed", "FAILURE"),
        (["Retry"], "failed", "FAILURE"),
        (["SystemExit"], "failed", "FAILURE"),
    ],
)
def test_exceptions_that_control_celery(raised, status, state):
    result = tasks.raise_control.delay(*raised)

    run_all()

    assert (job_of(result).status, job_of(result).attempts, result.state) == (status, 1, state)


def test_a_rejected_task_with_acks_late_is_redelivered_a_limited_number_of_times():
    once, always = tasks.reject.delay(False), tasks.reject.delay(True)

    run_all()

    assert once.get(timeout=1) == "redelivered"
    assert (job_of(always).status, job_of(always).attempts, always.state) == ("failed", 5, "FAILURE")


@pytest.mark.parametrize("error", [ValueError("wrong"), Reject("wrong", requeue=False)], ids=repr)
def test_acks_late_and_throws_do_not_change_other_failures(define, error):
    def fail(self):
        raise error

    result = define(fail, acks_late=True, throws=(KeyError,)).delay()
    run_all()

    job = job_of(result)
    assert (job.status, job.attempts, result.id in worker_state.requests) == ("failed", 1, False)
    assert "wrong" in job.last_error


def test_a_custom_request_class_sees_the_start_and_the_result(define):
    events = []

    class Watched(Request):
        def on_accepted(self, pid, time_accepted):
            events.append("accepted")

        def on_success(self, outcome):
            events.append(outcome[:2])

    def answer(self):
        return 42

    define(answer, Request=Watched).delay()
    run_jobs()

    assert events == ["accepted", (False, "42")]


def test_a_lease_that_expires_before_the_start_does_not_fail_the_job():
    result = tasks.add.delay(1, 2)
    expire_lease(claim_one().id)
    Job.objects.recover()

    run_all()

    assert result.get(timeout=1) == 3


def test_an_expired_task_is_revoked_and_runs_when_requeued():
    result = tasks.note.apply_async(["late"], expires=-1)
    run_jobs()
    job = job_of(result)

    assert (job.status, job.cancel_reason, marks()) == ("cancelled", "expired", [])
    with pytest.raises(TaskRevokedError, match="expired"):
        result.get(timeout=1)
    job.requeue()
    run_jobs()
    assert marks() == ["late"]


def test_an_expired_job_shows_the_deadline_of_its_message():
    result = tasks.now.apply_async(expires=(deadline := datetime(2020, 1, 1, tzinfo=UTC)))

    run_jobs()

    assert job_of(result).expires_at == deadline


def test_a_requeued_step_continues_its_chain():
    result = (tasks.fail_until.s("fixed") | tasks.add.s("!"))()
    run_jobs()

    Mark.objects.create(note="fixed")
    Job.objects.filter(status="failed").requeue()
    run_jobs()

    assert tasks.add.AsyncResult(result.id).get(timeout=1) == "fixed!"


def test_a_requeued_member_of_a_chord_is_not_counted_twice():
    header = [tasks.fail_until.s("fixed"), tasks.add.s(1, 2).set(countdown=3_600)]
    result = chord(header)(tasks.show.s())
    run_jobs()

    Mark.objects.create(note="fixed")
    Job.objects.filter(status="failed").requeue()
    run_jobs()
    run_all()

    assert result.get(timeout=1) == "((['fixed', 3],), {})"


def test_edited_arguments_take_effect():
    result = tasks.add.delay(1, "2")
    run_jobs()

    job_of(result).edit_and_requeue({"y": 2})
    run_jobs()

    assert result.get(timeout=1) == 3


def test_an_edit_of_the_description_of_a_pickle_is_refused(app):
    app.conf.accept_content = ["json", "pickle"]
    result = tasks.add.apply_async([1, 2], serializer="pickle")
    Job.objects.update(args=[5, 5])

    run_jobs()

    assert "only describe" in job_of(result).last_error


@pytest.mark.parametrize("envelope", [None, 5, "", "[]", "{}", '{"digest": 1, "body": "", "queue": 2}'])
def test_an_invalid_message_fails_only_its_own_job(envelope):
    broken, other = tasks.add.delay(1, 2), tasks.add.delay(3, 4)
    Job.objects.filter(job_key=broken.id).update(metadata={"_celery": envelope})

    run_jobs()

    assert "The stored Celery message is invalid" in job_of(broken).last_error
    assert other.get(timeout=1) == 7


def refuse(context, run):
    raise PermissionError("no such tenant")


def test_a_failure_before_the_task_is_called_reaches_celery(settings):
    settings.TASKS = {"default": backend("default", MIDDLEWARE=[f"{__name__}.refuse"])}
    result = tasks.note.apply_async(["ran"], link_error=tasks.errback.s())

    run_jobs()

    assert (result.state, marks()) == ("FAILURE", ["errback TaskError"])
    assert "no such tenant" in str(result.result)


def test_a_job_that_an_operator_enqueued_gets_a_message_and_an_id():
    registry.find(f"celery:{TASKS}.describe_request").enqueue_many([[], []])
    other = claim_one()

    run_jobs()

    job = Job.objects.get(status="done")
    assert Job.objects.get(pk=other.id).job_key is None
    assert tasks.describe_request.AsyncResult(job.job_key).get(timeout=1)["id"] == job.job_key


def test_rate_limits_are_spread_evenly_like_celerys(app, monkeypatch):
    for given, expected in [("120/m", "2/1s"), ("10/m", "1/6s"), ("1.5/s", "2/1.333s"), (0.1, "1/10s"), (None, None)]:
        monkeypatch.setattr(tasks.limited._get_current_object(), "rate_limit", given)
        registry._found.clear()

        assert registry.find(f"celery:{TASKS}.limited").rate_limit == expected


def test_rate_limits_can_be_disabled_and_have_a_maximum(app, monkeypatch):
    monkeypatch.setattr(tasks.limited._get_current_object(), "rate_limit", "99999/s")
    assert job_of(tasks.limited.delay()).lane_rate == 10_000

    app.conf.worker_disable_rate_limits = True

    assert job_of(tasks.limited.delay()).lane is None


def test_jobs_still_run_after_switching_back_and_send_to_the_other_broker(app, monkeypatch):
    result = tasks.count_down.delay(1)

    with app.connection("memory://") as other:
        monkeypatch.setattr(app, "producer_or_acquire", lambda producer=None, **options: other.Producer())
        run_jobs()
        retry = other.default_channel.basic_get("celery", no_ack=True)

    assert job_of(result).status == "done"
    assert (retry.headers["id"], retry.headers["retries"]) == (result.id, 1)


def test_a_task_that_exits_does_not_exit_the_caller():
    result = tasks.raise_control.delay("SystemExit")

    run_jobs()

    assert isinstance(result.result, WorkerLostError)
    assert "SystemExit" in job_of(result).last_error


def test_a_failure_that_the_tracer_does_not_record_has_celerys_signals():
    result = tasks.raise_control.delay("Retry")

    with recording(signals.task_received) as received, recording(signals.task_failure) as failures:
        run_jobs()

    [sent] = failures
    assert "without calling retry()" in job_of(result).last_error
    assert [each["request"].id for each in received] == [sent["task_id"]] == [result.id]
    assert (sent["sender"].name, sent["args"], sent["kwargs"]) == (tasks.raise_control.name, ["Retry"], {})
    assert sent["traceback"] is not None and str(sent["exception"]) in str(sent["einfo"])


@pytest.mark.parametrize(("stores_errors", "state"), [(False, "PENDING"), (True, "FAILURE")])
def test_an_unrecorded_failure_of_a_task_without_a_result_is_stored_only_on_request(app, define, stores_errors, state):
    def leave(self):
        raise SystemExit

    result = define(leave, ignore_result=True, store_errors_even_if_ignored=stores_errors).delay()
    run_jobs()

    assert app.backend.get_state(result.id) == state
