"""Migration 0045 replaces a function that pruning calls. Either release works with either version of it."""

import pytest
from django.core.management import call_command

from tests.support.helpers import actor, run_sql, sql, wait_until

OLD_JOBS = """
from parcels.tasks import weigh
needed, unrelated = weigh.enqueue_many([[1], [2]])
weigh.using(depends_on=[needed], run_after="1d").enqueue(3)
"""
FINISH_SQL = """
UPDATE django_pgqueue_job
   SET status = 'done', created_at = now() - interval '1 year', finished_at = now() - interval '1 year'
 WHERE args IN ('[1]', '[2]')
"""
SOURCE_SQL = "SELECT prosrc FROM pg_proc WHERE proname = 'pgqueue_jobs_with_dependents'"


@pytest.mark.history
@pytest.mark.parametrize(("release", "migration"), [("0.18.0", "0045"), (None, "0044")])
def test_a_worker_prunes_with_the_function_of_the_other_release(site, start_worker, release, migration):
    def left():
        return [args for (args,) in sql(site.database, "SELECT args::text FROM django_pgqueue_job ORDER BY id")]

    site.install()
    site.python("-m", "django", "migrate", "django_pgqueue", migration)
    site.install(release)
    site.python("-m", "django", "shell", "-c", OLD_JOBS)
    sql(site.database, FINISH_SQL)

    worker = start_worker(**site.environment)

    wait_until(lambda: "[2]" not in left(), "pruning")
    assert worker.stop() == 0 and not worker.warnings
    assert left() == ["[1]", "[3]"]


@pytest.mark.system
@pytest.mark.django_db(transaction=True)
def test_the_function_is_replaced_and_restored_while_the_tables_are_locked():
    current = run_sql(SOURCE_SQL)

    with actor() as other:
        sql(other, "BEGIN")
        sql(other, "SELECT pgqueue_jobs_with_dependents('{1}', '{done}')")
        sql(other, "LOCK django_pgqueue_job, django_pgqueue_jobdependency IN EXCLUSIVE MODE")
        try:
            call_command("migrate", "django_pgqueue", "0044", verbosity=0)
            released = run_sql(SOURCE_SQL)
        finally:
            call_command("migrate", "django_pgqueue", verbosity=0)

    assert released != current == run_sql(SOURCE_SQL)
