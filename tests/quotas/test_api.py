"""`Quota` outside a job, and under the test helpers."""

import logging
import pickle
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from email.utils import format_datetime

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.template import Context, Template
from django.utils import timezone

from django_pgqueue import Quota, QuotaExceeded
from django_pgqueue.models import QuotaState
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.app import quota_tasks
from tests.support.helpers import second_connection, sql

pytestmark = pytest.mark.django_db

DAILY = {"name": "api", "rate": "1/day"}


def paused_seconds():
    return (QuotaState.objects.get().paused_until - timezone.now()).total_seconds()


class TestArguments:
    def test_creating_a_quota_makes_no_query(self, django_assert_num_queries):
        with django_assert_num_queries(0):
            assert repr(Quota("shop:1", "5000000 per minute")) == "Quota('shop:1', '5000000 per minute')"

    @pytest.mark.parametrize(
        ("changes", "message"),
        [
            *(({"name": name}, "name must be a string") for name in ("", None, 7, "x" * 256, "a\0")),
            *(({"rate": rate}, "rate must be a number and a period") for rate in ("0/s", "fast", 10, None)),
            ({"rate": "1.5/s"}, "rate must be a whole number"),
            *(({"rate": rate}, "rate must be at most") for rate in (f"{10**16}/s", "1/400d", "1/0.1ms")),
            *(({"burst": burst}, "burst must be an integer from 1 to 1") for burst in (0, 2, True, None)),
            *(({"max_wait": wait}, "max_wait must be") for wait in (-1, "soon", float("inf"))),
        ],
    )
    def test_invalid_arguments_are_refused(self, changes, message):
        with pytest.raises(ValueError, match=message):
            Quota(**DAILY | changes)

    @pytest.mark.parametrize(
        ("cost", "error", "message"),
        [
            *((cost, TypeError, "must be a number") for cost in ("1", None, True)),
            *((cost, ValueError, "at least 0") for cost in (-1, float("nan"), float("inf"), Decimal("NaN"))),
            *((cost, ValueError, "allows 1,000 per period, so it can never cover") for cost in (1_001, 10**400)),
        ],
    )
    def test_invalid_costs_are_refused(self, cost, error, message):
        with pytest.raises(error, match=message):
            Quota("api", "1000/m").acquire(cost)

        assert not QuotaState.objects.exists()

    @pytest.mark.parametrize(
        ("duration", "seconds"),
        [
            *((each, 120) for each in (120, "120", b"120", " 120 ", "2m0s", timedelta(minutes=2))),
            *((each, 1) for each in (0, -5, "0", "Sun, 06 Nov 1994 08:49:37 GMT", "Sun Nov  6 08:49:37 1994")),
            *(
                (each, 45)
                for each in (None, "", "soon", "-1", "nan", "1e99", b"\xff", "Fri, 31 Dec 99999 23:59:59 GMT")
            ),
        ],
    )
    def test_a_pause_takes_durations_and_headers(self, duration, seconds):
        Quota(**DAILY).pause(duration, default=45)

        assert QuotaState.objects.get().paused_seconds == seconds

    @pytest.mark.parametrize("convert", [lambda at: at, lambda at: format_datetime(at, usegmt=True)])
    def test_a_pause_takes_a_point_in_time(self, convert):
        Quota(**DAILY).pause(convert(datetime.now(UTC) + timedelta(hours=2)))

        assert round(paused_seconds() / 3_600, 1) == 2

    @pytest.mark.parametrize("duration", [[], True, float("nan"), 1_800_000_000])
    def test_a_pause_that_is_no_header_must_be_valid(self, duration):
        with pytest.raises(ValueError, match="A pause must be"):
            Quota(**DAILY).pause(duration)

    def test_templates_cannot_use_a_quota(self):
        Template("{{ quota.acquire }}{{ quota.aacquire }}").render(Context({"quota": Quota(**DAILY)}))

        assert not QuotaState.objects.exists()


class TestOutsideJobs:
    def test_too_long_a_wait_raises_with_the_same_delay_each_time(self):
        quota = Quota("it's 100%", "24/day")
        quota.acquire()

        for acquire in (quota.acquire, async_to_sync(quota.aacquire)):
            with pytest.raises(QuotaExceeded, match='The quota "it\'s 100%" is exhausted or paused') as raised:
                acquire()
            copy = pickle.loads(pickle.dumps(raised.value))
            assert (copy.name, round(copy.delay / 3_600, 1)) == (quota.name, 1)

    def test_resume_lets_new_calls_start(self):
        quota = Quota(**DAILY)
        async_to_sync(quota.apause)("1h")
        with pytest.raises(QuotaExceeded):
            quota.acquire()

        async_to_sync(quota.aresume)()

        quota.acquire()

    def test_in_a_test_case_the_wait_passes_without_sleeping(self):
        quota = Quota(**DAILY, max_wait="25h")

        for _ in range(3):
            quota.acquire()

        assert round((QuotaState.objects.get().free_at - timezone.now()) / timedelta(days=1), 1) == 1

    @pytest.mark.django_db(transaction=True)
    def test_a_transaction_holds_no_lock_and_its_rollback_refunds_nothing(self):
        quota = Quota(**DAILY)

        with transaction.atomic(), second_connection() as other:
            quota.acquire()
            assert sql(other, "SELECT name FROM django_pgqueue_quotastate FOR UPDATE NOWAIT") == [("api",)]
            transaction.set_rollback(True)

        with pytest.raises(QuotaExceeded):
            quota.acquire()

    @pytest.mark.django_db(transaction=True)
    def test_the_callers_session_is_left_as_it_was(self):
        settings = "SELECT pg_backend_pid(), current_setting('synchronous_commit'), current_setting('lock_timeout')"
        before = sql(connection, settings)

        Quota("open", "1/s").acquire()
        assert sql(connection, settings) == before

        connection.close()
        Quota("closed", "1/s").acquire()
        assert connection.connection is None

    @pytest.mark.django_db(transaction=True)
    def test_a_caller_that_wakes_during_a_long_pause_gets_the_exception(self, monkeypatch):
        quota = Quota("api", "2/m")
        quota.acquire()

        def sleep(seconds):
            quota.pause("1h")
            monkeypatch.setattr("django_pgqueue.quotas.time.monotonic", lambda: float("inf"))

        monkeypatch.setattr("django_pgqueue.quotas.time.sleep", sleep)
        with pytest.raises(QuotaExceeded) as raised:
            quota.acquire()

        assert round(raised.value.delay / 3_600) == 1


class TestHelpers:
    @pytest.mark.parametrize(
        "transactional", [False, pytest.param(True, marks=pytest.mark.django_db(transaction=True))]
    )
    @pytest.mark.parametrize("task", [quota_tasks.acquire, quota_tasks.aacquire])
    def test_run_jobs_skips_the_spacing(self, task, transactional):
        task.enqueue_many([[DAILY, 3], [DAILY, 3]])

        assert [result.status for result in run_jobs(isolate=transactional)] == ["SUCCESSFUL"] * 2

    @pytest.mark.parametrize("task", [quota_tasks.acquire, quota_tasks.aacquire, quota_tasks.acquire_in_group])
    def test_a_pause_snoozes_until_advance_time_ends_it(self, task, caplog):
        caplog.set_level(logging.INFO, "django_pgqueue")
        Quota(**DAILY).pause(30)
        task.enqueue(DAILY)

        assert [result.status for result in run_jobs()] == ["READY"]
        assert advance_time(10) == []
        assert [result.status for result in advance_time(20)] == ["SUCCESSFUL"]
        assert "s by the quota 'api'." in caplog.text

    def test_the_pause_of_an_atomic_task_outlasts_its_rollback(self):
        quota_tasks.pause_atomically.enqueue(DAILY, 600)

        assert len(run_jobs()) == 2
        assert round(paused_seconds() / 60) == 10

    @pytest.mark.parametrize(
        ("task", "changes"),
        [(quota_tasks.acquire_once, {}), (quota_tasks.aacquire_once, {}), (quota_tasks.acquire, {"max_wait": None})],
    )
    def test_calls_that_must_wait_are_not_snoozed(self, task, changes):
        Quota(**DAILY).pause("1h")
        task.enqueue(DAILY | changes)

        assert [result.status for result in run_jobs()] == ["SUCCESSFUL"]
