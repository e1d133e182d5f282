"""After one test with pytest-playwright, an event loop counts as running in the thread of all later tests."""

import pytest
from asgiref.sync import async_to_sync
from django.db import connections

from django_pgqueue.execution.connections.caller_state import must_query_in_another_thread
from tests.support.projects.project import Project, new_database, write_celery_site

SUITE = """
import asyncio

from django.test import TestCase

from django_pgqueue.models import Job
from django_pgqueue.testing import advance_time, run_jobs
from shop import tasks

loop = asyncio.new_event_loop()
asyncio._set_running_loop(loop)


class Tests(TestCase):
    def setUp(self):
        self.assertFalse(Job.objects.exists())

    def test_jobs_see_the_rows_of_the_test(self):
        for task in (tasks.count, tasks.acount):
            for run in (run_jobs, lambda **options: advance_time(60, **options)):
                for isolate in (True, False):
                    result = task.enqueue()
                    run(isolate=isolate, raise_errors=True)
                    result.refresh()
                    self.assertEqual(result.return_value, Job.objects.count())
                    self.assertIs(asyncio.get_running_loop(), loop)

    def test_celery_calls_are_part_of_the_test(self):
        tasks.legacy.delay()
        run_jobs(isolate=True, raise_errors=True)
        self.assertEqual(Job.objects.get().status, "done")

    def test_writes_were_rolled_back(self):
        self.assertEqual(run_jobs(), [])
"""


@pytest.mark.system
@pytest.mark.django_db
def test_later_tests_stay_isolated(tmp_path):
    with new_database("running_loop") as (name, server):
        write_celery_site(tmp_path, name)
        (tmp_path / "shop/tests.py").write_text(SUITE)
        project = Project(tmp_path, {**server, "DJANGO_SETTINGS_MODULE": "settings", "DJANGO_ALLOW_ASYNC_UNSAFE": "1"})

        output = project.run("python", "-m", "django", "test", "--noinput", "shop")

    assert "Ran 3 tests" in output


@pytest.mark.django_db
@pytest.mark.parametrize("allows_queries", ["", "1"])
def test_a_loop_that_shares_the_tests_connection_queries_only_if_django_allows_it(monkeypatch, allows_queries):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", allows_queries)
    shared = connections["default"]

    async def ask():
        connections["default"] = shared
        return must_query_in_another_thread()

    assert async_to_sync(ask)() == (not allows_queries)
