from datetime import timedelta

from django.test import TestCase
from django.utils import timezone

from django_pgqueue import task
from django_pgqueue.testing import advance_time, run_jobs


@task
async def double(number):
    return 2 * number


class HelperTests(TestCase):
    def test_jobs_run_when_they_are_due(self):
        double.enqueue(1)
        double.using(run_after=timezone.now() + timedelta(hours=1)).enqueue(2)

        self.assertEqual([result.return_value for result in run_jobs()], [2])
        self.assertEqual([result.return_value for result in advance_time("2h")], [4])
