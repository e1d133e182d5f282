"""Run the examples in the how-to guides and the pages on operations, exactly as they are written."""

import json
import logging
import logging.config
import sys
import types
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from io import BytesIO
from unittest import mock

import psycopg
import pytest
from django.core import mail
from django.db import InternalError, OperationalError, connection, transaction
from django.utils import timezone

from django_pgqueue.core.outcomes import Succeeded
from django_pgqueue.execution import attempt
from django_pgqueue.execution.task_settings import timeout_of
from django_pgqueue.models import Job
from django_pgqueue.schedules import declared
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.app import tasks
from tests.support.features.schedules import SchedulingWorker, make_tick
from tests.support.helpers import (
    InThread,
    claim_one,
    expire_lease,
    make_due,
    pid_of,
    second_connection,
    sql,
    wait_for_waiter,
)
from tests.support.jobs import insert
from tests.support.repository.documents import DOCS, block_with, blocks, code, section, table
from tests.support.repository.examples import PACKAGE
from tests.support.repository.examples import shop as shop

pytestmark = pytest.mark.django_db(transaction=True)


def run_twice(task, *args):
    """Run a job, lose its outcome as in a crash, and run it again. Return both results."""
    job_id = task.using(queue_name="default").enqueue(*args).job_id
    claimed = claim_one()
    first = attempt.run(claimed, None)
    assert isinstance(first.outcome, Succeeded), first.error
    expire_lease(job_id)
    Job.objects.recover()
    make_due(job_id)
    second = next(result for result in run_jobs() if result.job_id == job_id)
    assert (second.status, second.attempts) == ("SUCCESSFUL", 2)
    return first.outcome.result, second.return_value


def snippets(document):
    """Return the Python blocks of *document* that belong to no file."""
    return [block for block in blocks(DOCS / document, "python") if block.file_name is None]


def run_snippet(block, names):
    exec(compile(block.text.replace("from shop.", f"from {PACKAGE}."), block.place, "exec"), names)


def days_until(time):
    return round((time - timezone.now()) / timedelta(days=1))


ORDER_MODEL = """
from django.db import models

class Order(models.Model):
    email = models.EmailField()
    status = models.TextField()
"""


class TestEnqueuing:
    document = "howto/enqueue.md"
    given = (("models", ORDER_MODEL),)

    def test_each_call_creates_the_job_that_it_describes(self, shop):
        names = {}

        for block in snippets(self.document)[:4]:
            run_snippet(block, names)

        plain, with_options, later, *many = Job.objects.order_by("pk")
        assert (plain.args, plain.queue_name, plain.max_attempts) == ([names["order"].pk], "default", 5)
        assert (with_options.timeout, with_options.max_attempts) == (30, 1)
        assert round((later.available_at - later.created_at) / timedelta(minutes=1)) == 60
        assert [(job.result_id, job.arguments["order_id"]) for job in many] == list(
            zip(names["result_ids"], [1, 2, 3], strict=True)
        )

    def test_the_result_keeps_its_type(self, shop, capsys):
        enqueue, read, wait = snippets(self.document)[4:7]
        names = {}
        run_snippet(enqueue, names)

        run_jobs()
        run_snippet(read, names)
        run_snippet(wait, names)

        assert read.text.endswith(f"# {capsys.readouterr().out}")
        assert names["amount"] == Decimal(12)

    def test_the_errors_of_a_failed_job_are_printed(self, shop, capsys):
        result = shop.tasks.add_tax.using(max_attempts=1).enqueue("no number")
        run_jobs()

        run_snippet(snippets(self.document)[5], {"add_tax": shop.tasks.add_tax, "result_id": result.id})

        assert "TypeError" in capsys.readouterr().out

    def test_a_task_reads_its_own_job(self, shop):
        job_id = shop.tasks.describe.enqueue().job_id

        [result] = run_jobs()

        assert result.return_value == f"Job {job_id}, attempt 1"

    def test_a_cancelled_job_never_starts(self, shop):
        names = {"send_receipt": shop.tasks.send_receipt, "order": shop.models.Order.objects.create()}

        run_snippet(snippets(self.document)[7], names)

        assert advance_time("2h") == []
        assert (Job.objects.get().status, names["reminder"].cancel()) == ("cancelled", False)


class TestQueues:
    document = "howto/queues.md"

    @pytest.fixture(autouse=True)
    def _queues(self, settings):
        names = {}
        run_snippet(snippets(self.document)[0], names)
        settings.TASKS = names["TASKS"]

    def test_jobs_start_by_priority_across_queues(self, shop):
        shop.tasks.send_newsletter.enqueue(1)
        shop.tasks.send_password_reset.enqueue(1)
        shop.tasks.build_report.enqueue("2026-02")
        run_snippet(snippets(self.document)[1], dict(vars(shop.tasks)))

        results = run_jobs(queue_names=["default", "email"])

        assert [result.task.name for result in results] == ["build_report", "send_password_reset", "send_newsletter"]
        assert Job.objects.get(status="pending").args == ["2026-02"]


class TestAsync:
    document = "howto/async.md"
    given = (("models", ORDER_MODEL), ("carrier", "async def status_of(order): return 'delivered'"))

    def test_the_task_saves_the_status(self, shop):
        order = shop.models.Order.objects.create()
        shop.tasks.check_delivery.enqueue(order.pk)

        run_jobs(raise_errors=True)

        assert shop.models.Order.objects.get().status == "delivered"


MAPS = """
import asyncio

located = []

async def geocode(address):
    if not address:
        raise LookupError
    await asyncio.sleep(0.01)
    located.append(address)
"""


class TestQuotas:
    document = "howto/quotas.md"
    given = (("maps", MAPS),)

    def test_concurrent_calls_finish_before_an_error_ends_the_attempt(self, shop):
        shop.tasks.locate_all.enqueue(["", "Oslo", "Rome"])

        with pytest.raises(LookupError):
            run_jobs(raise_errors=True)

        assert sorted(shop.maps.located) == ["Oslo", "Rome"]


class TestUniqueJobs:
    document = "howto/unique-jobs.md"

    def test_a_function_computes_the_key(self, shop):
        emails = ["Ada@example.com", "ada@example.com", "bob@example.com"]

        assert [shop.tasks.subscribe.enqueue(email).created for email in emails] == [True, False, True]

    def test_a_reminder_is_found_by_its_key(self, shop):
        [block] = [each for each in snippets(self.document) if "reminder_for(7)" in each.text]
        shop.reminders.remind.using(run_after="2d").enqueue(70)

        run_snippet(block, {**vars(shop.reminders)})

        jobs = [(job.args, job.status, days_until(job.available_at)) for job in Job.objects.order_by("pk")]
        assert jobs == [([70], "pending", 2), ([7], "cancelled", 3)]


class TestIdempotency:
    document = "howto/idempotency.md"

    @pytest.fixture
    def order(self, shop):
        customer = shop.models.Customer.objects.create(email="ada@example.com")
        return shop.models.Order.objects.create(customer=customer, total_cents=4200)

    def test_an_invoice_is_written_once(self, shop, order):
        run_twice(shop.tasks.write_invoice, order.pk)

        assert shop.models.Invoice.objects.get().total_cents == 4200

    def test_points_are_awarded_once(self, shop, order):
        run_twice(shop.tasks.award_points, order.pk)

        order.customer.refresh_from_db()
        assert order.customer.points == 42
        assert shop.models.PointEntry.objects.count() == 1

    def test_the_example_of_a_test_passes(self, shop):
        run_snippet(snippets(self.document)[-1], names := {})

        names["test_points_are_awarded_once"](db=None)

        assert shop.models.PointEntry.objects.count() == 1

    def test_a_status_moves_once(self, shop, order):
        changed = run_twice(shop.tasks.pack, order.pk)

        order.refresh_from_db()
        assert order.status == "packed"
        assert changed == ("1", 0)

    def test_a_payment_is_made_once(self, shop, order):
        assert run_twice(shop.tasks.charge, order.pk) == ("1", 1)

        assert shop.payments.charged == [(4200, f"charge:order-{order.pk}")]

    def test_a_gift_is_sent_once(self, shop, order):
        run_twice(shop.tasks.send_gift, order.pk)

        assert shop.payments.gifts == [order.pk]

    def test_a_voucher_keeps_its_code_and_is_sent_once(self, shop, order):
        first, second = run_twice(shop.tasks.send_voucher, order.pk)

        assert first == f'"{second}"'
        assert [message.body for message in mail.outbox] == [f"Your code is {second}."]

    def test_a_follow_up_job_is_enqueued_once(self, shop, order):
        run_twice(shop.tasks.pack_and_send_voucher, order.pk)

        assert Job.objects.filter(task_path=f"{PACKAGE}.tasks.send_voucher").count() == 1


class TestRetries:
    document = "howto/retries.md"

    def test_the_decorator_sets_the_attempts(self, shop):
        shop.tasks.sync_prices.enqueue()

        assert Job.objects.get().max_attempts == 10

    def test_backoff_function_retries_only_network_errors(self, shop):
        task_result = types.SimpleNamespace(attempts=2)

        assert shop.tasks.sync_stock.backoff(ConnectionResetError(), task_result) == 120
        assert shop.tasks.sync_stock.backoff(ValueError(), task_result) is None

    def test_a_feed_that_is_not_ready_snoozes_and_one_that_is_gone_fails(self, shop, monkeypatch):
        requests = mock.Mock(get=lambda url, timeout: mock.Mock(status_code=int(url)))
        monkeypatch.setitem(sys.modules, "requests", requests)
        run_snippet(block_with(self.document, "def import_feed"), vars(shop.tasks))
        shop.tasks.import_feed.enqueue_many([["202"], ["410"]])

        run_jobs()

        assert list(Job.objects.order_by("pk").values_list("status", "snoozes")) == [("pending", 1), ("failed", 0)]


class TestPeriodicTasks:
    document = "howto/periodic-tasks.md"

    @pytest.fixture(autouse=True)
    def _forget_schedules(self):
        with mock.patch.dict(declared):
            yield

    def test_a_command_that_exits_fails_only_with_an_error_status(self, shop):
        shop.tasks.call_command = mock.Mock(side_effect=[SystemExit(0), SystemExit(), SystemExit(1)])
        shop.tasks.clear_sessions.using(max_attempts=1).enqueue_many([[], [], []])

        assert [result.status for result in run_jobs()] == ["SUCCESSFUL", "SUCCESSFUL", "FAILED"]


class TestFixingJobs:
    document = "howto/fix-jobs.md"
    given = (("tasks", "from django_pgqueue import task\n\n@task\ndef send_receipt(order_id): ..."),)

    @pytest.fixture(autouse=True)
    def _forget_schedules(self):
        with mock.patch.dict(declared):
            yield

    def test_the_schedule_prunes_only_old_dead_letters_that_no_job_needs(self, shop):
        old, recent, needed, cancelled = tasks.refuse_order.using(max_attempts=1).enqueue_many([[1], [2], [3], [4]])
        tasks.add.using(depends_on=[needed]).enqueue(1, 2)
        Job.objects.filter(pk=cancelled).cancel()
        run_jobs()
        jobs = Job.objects.for_task(tasks.refuse_order)
        jobs.filter(pk__in=[old, needed, cancelled]).update(finished_at=timezone.now() - timedelta(days=32))
        jobs.filter(pk=recent).update(finished_at=timezone.now() - timedelta(days=27))

        first, *_ = advance_time("2d", schedules=[shop.tasks.prune_dead_letters], raise_errors=True)

        assert first.return_value == 1
        assert {job.result_id for job in jobs} == {recent, needed, cancelled}

    def test_one_task_has_a_shorter_retention(self, shop):
        insert("done", task_path="shop.tasks.send_receipt")
        other = insert("done")

        shop.tasks.prune_receipts.call()

        assert Job.objects.get().pk == other

    def test_a_held_job_gets_other_arguments_and_another_time(self, shop):
        [block] = [each for each in snippets(self.document) if "job.edit(" in each.text]
        job = Job.objects.get(pk=shop.tasks.send_receipt.enqueue(123).job_id)
        job.hold()

        run_snippet(block, {"job": job})

        job.refresh_from_db()
        assert (job.status, job.args) == ("held", [124])
        assert job.available_at >= job.created_at + timedelta(hours=2)


def test_logging_formatter_handles_records_with_and_without_a_job(caplog):
    settings = {}
    for block in blocks(DOCS / "howto" / "logging.md", "python"):
        exec(compile(block.text, block.place, "exec"), settings)
    configurator = logging.config.DictConfigurator(settings["LOGGING"])
    formatter = configurator.configure_formatter(configurator.config["formatters"]["plain"])
    job_filter = configurator.configure_filter(configurator.config["filters"]["job"])
    job_id = tasks.refuse_order.enqueue(1).job_id

    def line_of(record):
        job_filter.filter(record)
        return formatter.format(record)

    run_jobs()

    [retry] = [record for record in caplog.records if record.name == "django_pgqueue"]
    assert f"WARNING queue=default Job {job_id} " in line_of(retry)
    assert line_of(logging.makeLogRecord({"msg": "Started."})).endswith("queue=- Started.")


@pytest.mark.parametrize(
    ("document", "option"), [("howto/middleware.md", "MIDDLEWARE"), ("operations/pgbouncer.md", "REUSE_CONNECTIONS")]
)
def test_adding_an_option_keeps_the_queues_of_the_tutorial(document, option):
    names = {"INSTALLED_APPS": []}
    run_snippet(blocks(DOCS / "tutorial.md", "python")[0], names)

    run_snippet(snippets(document)[0], names)

    assert names["TASKS"]["default"]["QUEUES"] == ["default", "email"]
    assert option in names["TASKS"]["default"]["OPTIONS"]


class TestLocking:
    document = "internals/locking.md"

    @pytest.fixture
    def seats(self, shop):
        shop.models.Seat.objects.bulk_create([shop.models.Seat() for _ in range(3)])
        return shop.seats

    @pytest.fixture
    def holder(self, seats):
        """A second connection that holds the first seat's row."""
        with second_connection() as holder:
            sql(holder, "BEGIN")
            sql(holder, "SELECT id FROM app_seat WHERE id = 1 FOR UPDATE")
            yield holder

    def test_waiting_transaction_sees_the_committed_change(self, seats, holder):
        second = InThread(lambda: seats.take(1, "second"))
        wait_for_waiter(pid_of(holder))

        sql(holder, "UPDATE app_seat SET taken_by = 'first' WHERE id = 1")
        sql(holder, "COMMIT")

        assert second.result() is False

    def test_nowait_error_leaves_the_outer_transaction_usable(self, shop, seats, holder):
        with transaction.atomic():
            with pytest.raises(seats.SeatBusy):
                seats.take_or_raise(1, "clerk")
            seats.take_or_raise(2, "clerk")

        assert list(shop.models.Seat.objects.filter(taken_by="clerk").values_list("pk", flat=True)) == [2]

    def test_nowait_error_inside_atomic_aborts_the_transaction(self, shop, holder):
        with transaction.atomic():
            with suppress(OperationalError):
                shop.models.Seat.objects.select_for_update(nowait=True).get(pk=1)

            with pytest.raises(InternalError) as caught:
                shop.models.Seat.objects.count()

            transaction.set_rollback(True)
        assert caught.value.__cause__.sqlstate == "25P02"

    def test_lock_timeout_expires_and_is_local(self, seats, holder):
        before = sql(connection, "SHOW lock_timeout")

        with pytest.raises(OperationalError) as caught:
            seats.take_within(1, "impatient", 50)

        assert caught.value.__cause__.sqlstate == "55P03"
        assert sql(connection, "SHOW lock_timeout") == before != [("50ms",)]

    def test_skip_locked_takes_the_unlocked_seats(self, seats, holder):
        assert [seats.take_any("first"), seats.take_any("second"), seats.take_any("third")] == [2, 3, None]

    def test_swaps_in_both_directions_do_not_deadlock(self, shop, seats):
        shop.models.Seat.objects.filter(pk=1).update(taken_by="Ada")
        with second_connection() as holder:
            sql(holder, "BEGIN")
            sql(holder, "SELECT id FROM app_seat WHERE id = 1 FOR UPDATE")
            swaps = [InThread(lambda: seats.swap(1, 2)), InThread(lambda: seats.swap(2, 1))]
            wait_for_waiter(pid_of(holder))
            sql(holder, "COMMIT")

        for swap in swaps:
            swap.result()
        assert shop.models.Seat.objects.get(taken_by="Ada").pk == 1

    def test_rolling_back_to_a_savepoint_recovers_from_nowait(self, holder):
        with second_connection() as other:
            sql(other, "BEGIN")
            sql(other, "SAVEPOINT before")
            assert sqlstate_of(other, "SELECT id FROM app_seat WHERE id = 1 FOR UPDATE NOWAIT") == "55P03"
            assert sqlstate_of(other, "SELECT 1") == "25P02"

            sql(other, "ROLLBACK TO SAVEPOINT before")

            assert sql(other, "SELECT id FROM app_seat WHERE id = 2 FOR UPDATE NOWAIT") == [(2,)]

    def test_set_local_lock_timeout_fails_like_nowait(self, holder):
        with second_connection() as other:
            sql(other, "BEGIN")
            sql(other, "SET LOCAL lock_timeout = '50ms'")

            assert sqlstate_of(other, "SELECT id FROM app_seat WHERE id = 1 FOR UPDATE") == "55P03"

    def test_skip_locked_returns_nothing_for_a_locked_row(self, holder):
        assert sql(connection, "SELECT id FROM app_seat WHERE id = 1 FOR UPDATE SKIP LOCKED") == []

    def test_one_statement_claims_the_next_unlocked_row(self, holder):
        claim = """
            UPDATE app_seat
               SET taken_by = 'second'
             WHERE id = (SELECT id FROM app_seat WHERE taken_by = '' ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED)
            RETURNING id
        """

        assert sql(connection, claim) == [(2,)]


def sqlstate_of(connection, statement):
    """Run a *statement* that must fail, and return its error code."""
    with pytest.raises(psycopg.Error) as caught:
        connection.connection.execute(statement)
    return caught.value.sqlstate


class TestMonitoring:
    document = "operations/monitoring.md"

    def test_the_metrics_route_has_the_token(self, shop):
        [route] = shop.urls.urlpatterns

        assert route.default_args == {"token": "a long secret"}

    def test_the_check_reports_a_missing_key(self, shop):
        assert [message.id for message in shop.checks.check_payment_key(None)] == ["shop.E001"]


class TestAlerts:
    document = "operations/alerts.md"

    @pytest.fixture(autouse=True)
    def _forget_schedules(self):
        with mock.patch.dict(declared):
            yield

    @pytest.mark.system
    def test_many_dead_letters_are_one_mail(self, shop, settings):
        tasks.refuse_order.enqueue_many([[number] for number in range(40)])
        Job.objects.update(max_attempts=1)
        run_jobs()
        settings.ADMINS = ["ada@example.com"]

        shop.tasks.mail_dead_letters.call(scheduled_for=(timezone.now() + timedelta(minutes=1)).isoformat())

        [message] = mail.outbox
        assert message.body.startswith("40 of tests.support.app.tasks.refuse_order: ")

    def test_the_digest_reports_every_period_after_downtime_and_a_backlog(self, shop):
        shop.tasks.mail_admins = mock.Mock()
        tasks.refuse_order.using(max_attempts=1).enqueue_many([[number] for number in range(3)])
        run_jobs()
        for job, minutes in zip(Job.objects.all(), (15, 30, 45), strict=True):
            Job.objects.filter(pk=job.pk).update(finished_at=job.finished_at - timedelta(minutes=minutes))
        definition = declared[shop.tasks.mail_dead_letters.module_path].definition(max_attempts=1)

        with SchedulingWorker("worker", {"digest": definition}) as worker:
            worker.work()
            make_tick("digest", ago=timedelta(hours=1))
            worker.work()
        run_jobs(raise_errors=True)

        assert [call.args[1].split()[0] for call in shop.tasks.mail_admins.call_args_list] == ["1", "1", "1"]

    @pytest.mark.system
    def test_many_dead_letters_are_one_message_to_slack(self, shop, monkeypatch):
        sent = []
        monkeypatch.setattr(shop.slack, "urlopen", lambda request, timeout: sent.append(request) or BytesIO())
        logger = logging.getLogger("django_pgqueue")
        handler = shop.slack.SlackHandler("https://slack.test/webhook")
        logger.addHandler(handler)
        try:
            tasks.refuse_order.enqueue_many([[number] for number in range(40)])
            Job.objects.update(max_attempts=1)
            run_jobs()
        finally:
            logger.removeHandler(handler)

        [request] = sent
        first = Job.objects.earliest("pk")
        assert json.loads(request.data)["text"] == f"Error in job {first.pk} ({first.task_path})"


class TestComingFromCelery:
    def get(self, task, *args):
        """Run a job, and evaluate the guide's replacement for ``AsyncResult.get()``."""
        rows = dict(table(section(DOCS / "howto/from-celery.md", "Convert a task")))
        job_id = task.using(max_attempts=1).enqueue(*args).id
        run_jobs()
        return eval(code(rows["`AsyncResult(id).get()`"])[0], {"f": task, "id": job_id})

    def test_the_replacement_for_get_returns_the_value(self):
        assert self.get(tasks.add, 1, 2) == 3

    def test_the_replacement_for_get_raises_if_the_job_failed(self):
        with pytest.raises(ValueError, match="Task failed"):
            self.get(tasks.refuse_order, 1)


SCRIPTS = """
from django_pgqueue import task

def run(script_id): raise LookupError

@task
def plain(text): ...
"""


class ComingFromAnotherQueue:
    """Uses the settings of the guide that *document* names, whose task always fails."""

    given = (("scripts", SCRIPTS),)

    @pytest.fixture(autouse=True)
    def _settings(self, settings):
        names = {"INSTALLED_APPS": []}
        run_snippet(snippets(self.document)[0], names)
        settings.TASKS = names["TASKS"]

    def limits_of(self, task):
        """Return the attempts and the timeout of a large call of *task*."""
        job = Job.objects.get(pk=task.enqueue("x" * 2_000_000).job_id)
        return job.max_attempts, timeout_of(task, job.backend)


class TestComingFromHuey(ComingFromAnotherQueue):
    document = "howto/from-huey.md"

    def test_only_a_task_that_asks_for_retries_gets_them(self, shop):
        assert self.limits_of(shop.tasks.run_script) == (4, None)
        assert self.limits_of(shop.scripts.plain) == (1, None)


class TestComingFromDramatiq(ComingFromAnotherQueue):
    document = "howto/from-dramatiq.md"

    def test_a_task_without_options_has_dramatiqs_defaults(self, shop):
        assert self.limits_of(shop.tasks.run_script) == (4, 60)
        assert self.limits_of(shop.scripts.plain) == (21, 600)


class TestComingFromProcrastinate(ComingFromAnotherQueue):
    document = "howto/from-procrastinate.md"

    def test_only_a_task_that_asks_for_retries_gets_them(self, shop):
        assert self.limits_of(shop.tasks.run_script) == (4, None)
        assert self.limits_of(shop.scripts.plain) == (1, None)


class TestComingFromRQ(ComingFromAnotherQueue):
    document = "howto/from-rq.md"

    def test_a_large_call_is_accepted_and_not_retried(self, shop):
        shop.tasks.run_script.enqueue("x" * 2_000_000)

        [result] = run_jobs()

        assert (result.status, result.errors[0].exception_class) == ("FAILED", LookupError)
