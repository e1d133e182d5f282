"""run_jobs() handles tasks with keys and limits inside a TestCase, which never commits."""

import pytest
from django.db.models.functions import Now
from django.test import TestCase

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import tasks
from tests.support.app.tasks import call_webhook, import_orders, report, send_one_receipt, update_search


class TestKeyedJobs(TestCase):
    def test_ordered_jobs_run_in_order(self):
        for file in "abc":
            import_orders.enqueue(7, file)
        import_orders.using(priority=1).enqueue(7, "urgent")

        self.assertEqual([ran.return_value for ran in run_jobs()], ["urgent", "a", "b", "c"])

    @pytest.mark.system
    def test_limits_let_all_jobs_run(self):
        """This includes rate limits, because the test would otherwise depend on the clock."""
        ids = report.enqueue_many([[1]] * 5) + call_webhook.enqueue_many([["https://example.com"]] * 10)

        self.assertCountEqual([ran.id for ran in run_jobs()], ids)

    def test_a_task_replaces_a_waiting_job(self):
        later = tasks.echo.using(job_key="page", if_exists="replace", run_after="1h")
        tasks.ACTS["replace"] = lambda: [later.enqueue(number).created for number in (1, 2)]

        for task in (tasks.act, tasks.act_atomically):
            with self.subTest(task.name):
                Job.objects.all().delete()
                task.enqueue("replace")

                self.assertEqual([ran.return_value for ran in run_jobs(raise_errors=True)], [[True, False]])
                self.assertEqual(Job.objects.get(status="pending").args, [2])

    def test_duplicate_job_is_dropped(self):
        send_one_receipt.enqueue(1)
        send_one_receipt.enqueue(1)

        self.assertEqual(len(run_jobs()), 1)

    def test_scheduled_jobs_can_be_made_due(self):
        update_search.enqueue(7, "a")
        update_search.using(order_key="search").enqueue(8, "b")
        self.assertEqual(run_jobs(), [])

        Job.objects.filter(status__in=["pending", "blocked"]).update(available_at=Now())

        self.assertEqual([ran.return_value for ran in run_jobs()], ["a", "b"])
