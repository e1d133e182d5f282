"""Each dead letter gets one job of its task's handler, which a requeue stops unless it may have done something."""

from contextlib import contextmanager, nullcontext
from datetime import date
from functools import wraps

import pytest
from django.db import connection, transaction
from django.tasks import task as django_task
from django.views.decorators.debug import sensitive_variables

from django_pgqueue import DeadLetter, once, task
from django_pgqueue.core.outcomes import Cancelled, Released, Succeeded
from django_pgqueue.execution import attempt
from django_pgqueue.models import DeferredCall, Effect, Job, Schedule
from django_pgqueue.tasks import InvalidTaskOption
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.admin.pages import facts_of, page_of, shown_ids, text_of
from tests.support.app import handler_tasks, tasks
from tests.support.app.handler_tasks import REPAIRED, deliver, handle, refund_atomically, work
from tests.support.app.models import Mark
from tests.support.features.monitoring import findings, problems
from tests.support.helpers import (
    InThread,
    claim_one,
    expire_lease,
    pid_of,
    run_sql,
    second_connection,
    sql,
    wait_for_waiter,
)
from tests.support.jobs import enqueue, make_job

pytestmark = pytest.mark.django_db


def handlers():
    return Job.objects.for_task(handle).order_by("pk")


def handled():
    return list(Mark.objects.filter(note__startswith="handled").order_by("pk").values_list("note", flat=True))


def dead_letter(how="error"):
    """Return a dead letter whose handler is waiting."""
    job_id = work.enqueue(how).job_id
    run_jobs(queue_names=["default"])
    return Job.objects.get(pk=job_id, status="failed")


def succeed_and_delete(job):
    Mark.objects.create(note=REPAIRED)
    run_jobs(queue_names=["default"])
    assert Job.objects.filter(pk=job.pk, status="done").delete()[0]


@contextmanager
def refusing_handlers():
    run_sql(f"ALTER TABLE django_pgqueue_job ADD CONSTRAINT no_handlers CHECK (task_path <> '{handle.module_path}')")
    yield
    run_sql("SET CONSTRAINTS ALL IMMEDIATE; ALTER TABLE django_pgqueue_job DROP CONSTRAINT no_handlers")


class TestEnqueuing:
    def test_the_handler_gets_the_call_the_first_metadata_and_the_error(self):
        job_id = work.using(metadata={"batch": 1}).enqueue("position", when=date(2030, 1, 2)).job_id

        how, when, metadata, failure = run_jobs()[-1].return_value

        assert (how, when, metadata) == ("position", date(2030, 1, 2), {"batch": 1})
        assert DeadLetter(**failure) == DeadLetter(
            job_id,
            work.module_path,
            {"batch": 1, "row": 9},
            "builtins.KeyError",
            "'position'",
        )

    def test_the_handler_has_its_own_options(self):
        dead_letter()

        assert list(handlers().values_list("queue_name", "priority", "max_attempts")) == [("email", -5, 2)]

    def test_only_the_last_attempt_enqueues_it(self):
        job_id = work.using(max_attempts=3).enqueue("error").job_id

        run_jobs()
        assert not handlers()
        advance_time("1h")

        assert handled() == [f"handled {job_id} KeyError"]

    def test_it_outlasts_the_rollback_of_an_atomic_task(self):
        job_id = handler_tasks.work_atomically.enqueue("error").job_id

        run_jobs()

        assert list(Mark.objects.values_list("note", flat=True)) == [f"handled {job_id} KeyError"]

    def test_recovery_enqueues_it_in_its_own_transaction(self):
        job_id = work.enqueue("error").job_id
        expire_lease(claim_one().id)

        with transaction.atomic():
            Job.objects.recover()
            assert handlers().count() == 1
            transaction.set_rollback(True)
        assert not handlers()
        Job.objects.recover()
        run_jobs()

        assert handled() == [f"handled {job_id} ClaimExpired"]

    @pytest.mark.parametrize("how", ["cancel", "hold", "snooze"])
    def test_other_outcomes_get_none(self, how):
        work.enqueue(how)
        work.using(expires=60, run_after=30).enqueue("error")
        work.enqueue("error").cancel()
        Job.objects.filter(expires_at__isnull=False).update(expires_at="2020-01-01T00:00Z")

        run_jobs()

        assert not handlers()

    def test_a_restored_or_edited_dead_letter_gets_none(self):
        job = make_job("failed", on_dead_letter=dead_letter().on_dead_letter)

        job.save()
        Job.objects.filter(status="failed").update(finished_at="2020-01-01T00:00Z")

        assert handlers().get().status == "pending"

    def test_only_its_own_job_refers_to_it(self):
        handler_tasks.work_without_handler.enqueue("error")
        job = dead_letter()

        assert list(Job.objects.filter(handler_job_id__isnull=False)) == [job]
        assert not DeferredCall.objects.exists()

    def test_bulk_scheduled_and_manual_runs_store_the_handler_before_any_attempt(self):
        work.enqueue_many([["error"]])
        schedule = Schedule.for_task(work, "work", "@daily", args=["error"])
        schedule.save()
        schedule.run_now()
        assert {job.on_dead_letter["task_path"] for job in Job.objects.all()} == {handle.module_path}

        advance_time("1d", schedules=True)

        assert len(handled()) == Job.objects.filter(status="failed").count() == 3

    def test_a_job_from_sql_gets_it_from_its_first_attempt(self):
        [(job_id,)] = run_sql("SELECT pgqueue_enqueue(%s, '[\"fail\"]')", [work.module_path])

        run_jobs()

        assert handled() == [f"handled {job_id} Fail"]

    @pytest.mark.parametrize("stored", [{"task_path": "shop.tasks.former_name"}, [], 7])
    def test_an_attempt_replaces_an_outdated_handler(self, stored):
        job_id = work.enqueue("error").job_id
        Job.objects.update(on_dead_letter=stored)

        run_jobs()

        assert handled() == [f"handled {job_id} KeyError"]

    def test_an_attempt_removes_a_handler_that_the_task_no_longer_has(self):
        stored = Job.objects.get(pk=work.using(run_after="1h").enqueue("error").job_id).on_dead_letter
        Job.objects.filter(pk=handler_tasks.work_without_handler.enqueue("error").job_id).update(on_dead_letter=stored)

        run_jobs()

        assert not handlers()
        assert Job.objects.get(status="failed", on_dead_letter__isnull=True).handler_job_id is None

    def test_a_handler_that_fails_gets_no_handler(self):
        stored = dead_letter("stubborn").on_dead_letter
        handlers().update(on_dead_letter=stored, max_attempts=1)
        expire_lease(claim_one().id)

        Job.objects.recover()

        assert list(handlers().values_list("status", flat=True)) == ["failed"]

    def test_it_does_not_wait_behind_the_order_that_its_dead_letter_stops(self):
        handler_tasks.work_async.enqueue_many([[1], [2]])

        run_jobs()

        assert handled() == ["handled 1"]

    @pytest.mark.parametrize(("own", "statements"), [(tasks.nothing, []), (work, ["snooze"])])
    def test_an_attempt_runs_no_statement_for_it(self, own, statements, django_assert_num_queries):
        own.enqueue(*statements)
        job = claim_one()

        with django_assert_num_queries(len(statements)):  # `work` looks for its mark
            attempt.run(job, None)

    def test_another_job_has_no_dead_letter(self, monkeypatch):
        monkeypatch.setitem(tasks.ACTS, "read", lambda context: repr(context.dead_letter))
        tasks.act_with_context.enqueue("read")

        assert run_jobs()[0].return_value == "None"

    def test_the_immediate_backend_warns_that_it_runs_none(self, settings, caplog):
        settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend", "QUEUES": []}}

        work.enqueue("error")

        assert "only a PgQueueBackend runs its on_dead_letter" in caplog.text
        assert not handled()


class TestRequeue:
    @pytest.mark.parametrize(
        "requeue",
        [
            lambda job: job.requeue(),
            lambda job: job.edit_and_requeue({"how": "other"}),
            lambda job: Job.objects.filter(status="failed").requeue(),
        ],
    )
    @pytest.mark.parametrize("is_held", [False, True])
    def test_it_cancels_a_waiting_handler(self, requeue, is_held):
        job = dead_letter()
        if is_held:
            handlers().hold()

        requeue(job)

        text = f"Job {job.pk} was requeued before this handler had done anything."
        assert list(handlers().values_list("status", "cancel_reason", "last_error")) == [("cancelled", "task", text)]

    def test_it_leaves_the_handlers_of_other_jobs(self):
        first, second = dead_letter(), dead_letter()

        first.requeue()
        run_jobs(queue_names=["email"])

        assert handled() == [f"handled {second.pk} KeyError"]

    def test_a_second_requeue_cancels_the_second_handler(self):
        job = dead_letter()
        job.requeue()
        run_jobs(queue_names=["default"])
        first, second = handlers()
        second.save()  # Its row now comes last in the table.

        job.requeue()

        assert list(handlers().values_list("pk", "status")) == [(first.pk, "cancelled"), (second.pk, "cancelled")]

    def test_it_leaves_another_job_that_has_got_the_handlers_id(self):
        job = dead_letter()
        handlers().update(dead_letter=None)  # as after loaddata, if the handler had been pruned

        job.requeue()

        assert handlers().get().status == "pending"

    def test_it_does_not_cancel_a_handler_again(self):
        job = dead_letter()
        handlers().cancel()

        job.requeue()

        assert handlers().get().cancel_reason is None

    def test_a_second_failure_gets_a_new_handler(self):
        job = dead_letter()

        job.edit_and_requeue({"how": "fail"})
        run_jobs()

        assert handled() == [f"handled {job.pk} Fail"]

    def test_after_a_discard_the_handler_runs(self):
        job = dead_letter()

        job.discard()
        run_jobs()

        assert handled() == [f"handled {job.pk} KeyError"]

    def test_a_prefetched_handler_does_not_start(self):
        job, prefetched = dead_letter(), claim_one()

        job.requeue()

        assert type(attempt.run(prefetched, None).outcome) is Cancelled
        assert not handled()

    def test_a_released_handler_does_not_start_after_the_job_was_pruned(self):
        job, prefetched = dead_letter(), claim_one()
        job.requeue()
        Job.objects.release([prefetched.claim])
        succeed_and_delete(job)

        run_jobs()

        assert (handled(), handlers().get().status) == ([], "cancelled")

    @pytest.mark.django_db(transaction=True)
    def test_it_neither_waits_for_a_locked_handler_nor_lets_it_start(self):
        job = dead_letter()

        with second_connection() as other:
            sql(other, "BEGIN; SELECT FROM django_pgqueue_job WHERE dead_letter IS NOT NULL FOR UPDATE")
            assert job.requeue()
        run_jobs(queue_names=["email"])

        assert (handled(), handlers().get().status) == ([], "cancelled")

    @pytest.mark.django_db(transaction=True)
    @pytest.mark.parametrize("is_committed", [False, True])
    def test_a_prefetched_handler_waits_for_the_outcome_of_an_open_requeue(self, is_committed):
        job, prefetched = dead_letter(), claim_one()

        with transaction.atomic():
            job.requeue()
            starting = InThread(lambda: attempt.run(prefetched, None))
            wait_for_waiter(pid_of(connection))
            transaction.set_rollback(not is_committed)

        assert type(starting.result().outcome) is (Cancelled if is_committed else Succeeded)
        assert len(handled()) == (0 if is_committed else 1)

    def test_a_handler_that_has_started_is_retried(self):
        job = dead_letter("stubborn")
        run_jobs()

        job.requeue()
        succeed_and_delete(job)
        advance_time("1h")

        assert handled() == [f"handled {job.pk} KeyError"]

    def test_a_handler_that_an_outage_has_stopped_goes_on(self):
        job = dead_letter("outage")
        Job.objects.settle([attempt.run(claim_one(), None).outcome])

        job.requeue()
        succeed_and_delete(job)
        advance_time("1h")

        assert handled() == [f"handled {job.pk} KeyError"]

    @pytest.mark.parametrize("order", ["together", "job first", "handler first"])
    def test_a_failed_handler_that_is_requeued_with_its_job_finishes(self, order):
        job = dead_letter("stubborn")
        handlers().update(max_attempts=1)
        run_jobs()
        handlers().update(max_attempts=2)
        both = [job.pk, job.handler_job_id]

        for ids in {"together": [both], "job first": [both[:1], both[1:]], "handler first": [both[1:], both[:1]]}[
            order
        ]:
            assert Job.objects.filter(pk__in=ids).requeue().changed == len(ids)
        succeed_and_delete(job)
        advance_time("1h")

        assert handled() == [f"handled {job.pk} KeyError"]

    @pytest.mark.parametrize("is_recovered_first", [False, True])
    def test_a_handler_that_a_lost_worker_had_only_prefetched_does_not_start(self, is_recovered_first):
        job = dead_letter()
        expire_lease(claim_one().id)

        if is_recovered_first:
            Job.objects.recover()
        job.requeue()
        Job.objects.recover()
        succeed_and_delete(job)
        advance_time("1h")

        assert (handled(), handlers().get().status) == ([], "cancelled")

    def test_a_stopped_handler_stays_stopped_if_it_is_requeued_itself(self):
        dead_letter().requeue()

        assert handlers().get().requeue()
        run_jobs(queue_names=["email"])

        assert (handled(), handlers().get().status) == ([], "cancelled")

    def test_a_handler_whose_claim_is_lost_is_not_called(self):
        dead_letter()
        prefetched = claim_one()
        expire_lease(prefetched.id)
        Job.objects.recover()

        result = Job.objects.settle([attempt.run(prefetched, None).outcome])

        assert (handled(), len(result.lost), handlers().get().status) == ([], 1, "pending")

    def test_a_call_is_on_record_if_the_process_dies_in_it(self):
        job = dead_letter("stubborn")
        claimed = claim_one()
        attempt.run(claimed, None)  # Its outcome is never written.
        expire_lease(claimed.id)
        Job.objects.recover()

        job.requeue()
        succeed_and_delete(job)
        advance_time("1h")

        assert handled() == [f"handled {job.pk} KeyError"]

    def test_a_failed_handler_that_is_requeued_alone_runs(self):
        job = dead_letter()
        handlers().update(max_attempts=1)
        expire_lease(claim_one().id)
        Job.objects.recover()

        handlers().requeue()
        run_jobs()

        assert handled() == [f"handled {job.pk} KeyError"]

    def test_a_handler_waits_if_it_cannot_check(self, caplog):
        dead_letter()
        prefetched = claim_one()

        def refuse(*arguments):
            raise OSError("The server is away.")

        with connection.execute_wrapper(refuse):
            outcome = attempt.run(prefetched, None).outcome

        assert (type(outcome), outcome.started, handled()) == (Released, False, [])
        assert "Its handler waits." in caplog.text


@pytest.mark.django_db(transaction=True)  # An effect must outlast the handler's rollback.
class TestAtomicHandler:
    def fail_both(self, how):
        job_id = deliver.enqueue(how).job_id
        run_jobs()
        assert not handled()
        return Job.objects.get(pk=job_id)

    def finish(self, job):
        succeed_and_delete(job)
        advance_time("1h")
        return handled(), Job.objects.for_task(refund_atomically).get().status

    @pytest.mark.parametrize("how", ["error", "snooze", "refused"])
    def test_a_requeue_stops_it_if_nothing_outlasted_the_rollback(self, how):
        job = self.fail_both(how)

        job.requeue()

        assert self.finish(job) == ([], "cancelled")

    @pytest.mark.parametrize("how", ["happened", "unknown"])
    @pytest.mark.parametrize("is_requeued_too", [False, True])
    def test_it_finishes_if_it_has_an_effect(self, how, is_requeued_too):
        job = self.fail_both(how)
        if is_requeued_too:
            advance_time("1h")

        assert Job.objects.filter(status="failed").requeue().changed == 1 + is_requeued_too

        assert self.finish(job) == (["handled atomically"], "done")

    def test_it_can_have_an_effect_after_it_has_requeued_its_own_dead_letter(self, monkeypatch):
        monkeypatch.setattr("django_pgqueue.effects.WAIT_SECONDS", 0)

        job = self.fail_both("requeue")

        assert (job.status, Effect.objects.get().status) == ("failed", "happened")
        job.requeue()
        assert self.finish(job) == (["handled atomically"], "done")

    def test_it_finishes_if_its_effect_was_repeated_elsewhere(self):
        job = self.fail_both("unknown")
        once("refund", lambda: None, unknown="repeat")
        assert Effect.objects.get().job_id is None

        job.requeue()

        assert self.finish(job) == (["handled atomically"], "done")

    def test_an_effect_that_it_only_read_is_not_its_own(self):
        once("refund", lambda: None)
        job = self.fail_both("happened")

        job.requeue()

        assert self.finish(job) == ([], "cancelled")

    def test_the_effect_of_another_handler_is_not_its_own(self):
        job = self.fail_both("refused")
        other = self.fail_both("happened")

        Job.objects.filter(status="failed").requeue()
        Mark.objects.create(note=REPAIRED)
        advance_time("1h")

        assert [Job.objects.get(pk=each.handler_job_id).status for each in (job, other)] == ["cancelled", "done"]

    def test_without_a_requeue_it_is_retried(self):
        job = self.fail_both("error")

        job.discard()
        Mark.objects.create(note=REPAIRED)
        advance_time("1h")

        assert handled() == ["handled atomically"]


class TestRefusal:
    def test_doctor_the_overview_and_the_page_report_it(self, admin, in_english):
        with refusing_handlers():
            first, _ = dead_letter(), dead_letter()

        [problem] = problems("refused_handler")
        assert f"the handlers of 2 dead letters, such as job {first.pk} of '{work.module_path}'" in problem.text
        assert "refused_handler" in findings()
        assert "refuses to enqueue the handlers" in text_of(admin.get("/admin/django_pgqueue/"))
        assert "The database refuses it." in facts_of(admin.get(page_of(first)).text, "details")["Job of the handler"]

    def test_it_runs_under_its_reserved_id_once_the_database_accepts_it(self):
        with refusing_handlers():
            job = dead_letter()

        advance_time("1m")

        assert (handled(), handlers().get().pk) == ([f"handled {job.pk} KeyError"], job.handler_job_id)
        assert not problems("refused_handler")

    @pytest.mark.parametrize("is_refused", [False, True])
    def test_a_new_column_gets_its_default(self, is_refused):
        run_sql("ALTER TABLE django_pgqueue_job ADD COLUMN extra int NOT NULL DEFAULT 7")
        with refusing_handlers() if is_refused else nullcontext():
            job = dead_letter()
        assert DeferredCall.objects.exists() is is_refused

        advance_time("1m")

        assert handled() == [f"handled {job.pk} KeyError"]

    def test_a_requeue_drops_only_its_own(self):
        with refusing_handlers():
            first, second = dead_letter(), dead_letter()

        first.requeue()

        assert DeferredCall.objects.get().job_id == second.handler_job_id

    def test_an_ordinary_deferred_call_is_not_reported(self):
        enqueue(job_key="dead letter 1")
        claim_one()
        enqueue(job_key="dead letter 1", if_exists="replace")

        assert DeferredCall.objects.exists()
        assert not problems("refused_handler")


class TestDisplay:
    def test_the_two_pages_link_to_each_other(self, viewer, in_english):
        job = dead_letter()
        handler = handlers().get()

        own, its = viewer.get(page_of(job)), viewer.get(page_of(handler))

        assert facts_of(own.text, "details")["Handler"] == handle.module_path
        assert f'href="{page_of(handler)}"' in own.text
        assert f'href="{page_of(job)}"' in its.text

    @pytest.mark.parametrize("is_prefetched", [False, True])
    def test_the_page_says_why_a_handler_was_cancelled(self, viewer, in_english, is_prefetched):
        job = dead_letter()
        prefetched = claim_one() if is_prefetched else None

        job.requeue()
        if prefetched:
            Job.objects.settle([attempt.run(prefetched, None).outcome])

        assert "because its dead letter was requeued." in text_of(viewer.get(page_of(handlers().get())))

    def test_show_prints_the_handlers_name_and_both_ids(self, pgqueue):
        job = dead_letter()

        own, its = (" ".join(pgqueue("show", str(pk)).split()) for pk in (job.pk, job.handler_job_id))

        assert f"handler {handle.module_path} job of the handler {job.handler_job_id}" in own
        assert f"handled dead letter {job.pk}" in its

    def test_the_handlers_job_shows_no_secret_of_the_dead_letter(self, viewer, pgqueue):
        handler_tasks.charge.enqueue("4111-1111")
        handler = Job.objects.get(pk=run_jobs()[-1].job_id)

        texts = [text_of(viewer.get(url)) for url in (page_of(handler), "/admin/django_pgqueue/job/")]
        texts += [pgqueue("show", str(handler.pk)), pgqueue("list")]

        assert all("Quoting: ******** and ******** were refused" in text for text in texts)
        assert not any("4111-1111" in text or "saved-t0ken" in text for text in texts)

    @pytest.mark.parametrize("search", ["how=position", "row=9"], ids=["an argument", "saved metadata"])
    def test_the_guides_erasure_deletes_it(self, pgqueue, search):
        dead_letter("position")

        pgqueue("cancel", "--search", search)
        pgqueue("prune", "--search", search, "--status", "done,failed,cancelled", "--older-than", "0s")

        assert not Job.objects.exists()

    @pytest.mark.parametrize(("search", "found"), [("refused", 2), ("saved-t0ken", 0), ("4111-1111", 0)])
    def test_a_search_finds_it_by_the_error_but_not_by_a_secret(self, viewer, search, found):
        handler_tasks.charge.enqueue("4111-1111")
        Job.objects.settle([attempt.run(claim_one(), None).outcome])

        assert len(shown_ids(viewer.get("/admin/django_pgqueue/job/", {"q": search}))) == found


def plain(order_id, note=""): ...


@sensitive_variables("note")
def secretive(order_id, note=""): ...


@sensitive_variables()
def all_secret(order_id, note=""): ...


def annotated(order_id: int, note: str = ""): ...


def without_parameters(): ...


def passing_on(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def adding_a_client(function):
    return wraps(function)(lambda order_id, note="": function(None, order_id, note))


@adding_a_client
def with_client(client, order_id, note=""): ...


@task(takes_context=True)
def only_context(context): ...


@task
def fitting(order_id, note=""): ...


@task
def renamed(pk, note=""): ...


@task
def other_default(order_id, note="urgent"): ...


@task
def general(*args, **kwargs): ...


@task(job_key="{order_id}")
def unique(order_id, note=""): ...


@task(order_key="{order_id}")
def ordered(order_id, note=""): ...


@task(expires=60)
def expiring(order_id, note=""): ...


@task(on_dead_letter=fitting)
def chained(order_id, note=""): ...


@pytest.mark.parametrize(
    ("function", "handler", "message"),
    [
        (plain, plain, "must be another task"),
        (plain, "shop.tasks.refund", "must be another task"),
        (fitting.func, fitting, "must be another task"),
        (plain, fitting.using(priority=5), "not with using"),
        (plain, renamed, "the same parameters"),
        (plain, other_default, "the same parameters"),
        (plain, general, "the same parameters"),
        (plain, unique, "cannot have job_key"),
        (plain, ordered, "cannot have order_key"),
        (plain, expiring, "cannot have expires"),
        (plain, chained, "cannot have on_dead_letter"),
        (all_secret, fitting, r"needs @sensitive_variables\(\)"),
        (passing_on(plain), general, "the same parameters"),
        (secretive, fitting, r"needs @sensitive_variables\('note'\)"),
    ],
)
def test_a_handler_that_cannot_work_is_refused_where_the_task_is_defined(function, handler, message):
    with pytest.raises(InvalidTaskOption, match=message):
        task(function, on_dead_letter=handler)


@pytest.mark.parametrize(
    ("function", "handler"),
    [(annotated, fitting), (passing_on(plain), fitting), (with_client, fitting), (without_parameters, only_context)],
)
def test_annotations_decorators_and_the_context_may_differ(function, handler):
    assert task(function, on_dead_letter=handler).on_dead_letter is handler


def test_a_handler_of_another_backend_is_refused():
    with pytest.raises(InvalidTaskOption, match="the same backend"):
        task(plain, on_dead_letter=fitting, backend="other")


def test_djangos_own_task_can_be_a_handler_on_another_backend(settings, monkeypatch):
    settings.TASKS = {"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}}
    handler = django_task(handler_tasks.handle_plainly.func)
    monkeypatch.setattr(handler_tasks, "handle_plainly", handler)

    assert task(handler_tasks.ship, on_dead_letter=handler).on_dead_letter is handler
