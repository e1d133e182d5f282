"""Finding the job that holds a key reads a few rows, even if the statistics know nothing of the waiting jobs."""

import pytest
from django.db import connection
from django.utils import timezone

from django_pgqueue.db import deferred_calls, schedules
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL
from django_pgqueue.models import DeferredCall, Job, Schedule
from tests.support.app.action_tasks import unique
from tests.support.database.rows import ago, update
from tests.support.helpers import run_sql
from tests.support.jobs import insert

pytestmark = [pytest.mark.django_db, pytest.mark.system]

BACKLOG = 3_000
MAX_ROWS = 30
TASK = unique.module_path

FILL_SQL = """
INSERT INTO django_pgqueue_job (
    backend, queue_name, task_path, args, kwargs, priority, attempts, max_attempts, claim_version, status, job_key,
    finished_at
)
SELECT 'default', 'default', %(task)s, '[1]', '{}', 0, 0, 5, 0, %(status)s, format(%(key)s, n),
       CASE WHEN %(status)s = 'done' THEN now() END
  FROM generate_series(1, %(count)s::int) AS n
"""

# For a table, this counts the rows of sequential scans, and for an index the entries that it returned.
ROWS_READ_SQL = """
SELECT pg_stat_get_xact_tuples_returned(indrelid) + sum(pg_stat_get_xact_tuples_returned(indexrelid))
  FROM pg_index
 WHERE indrelid = 'django_pgqueue_job'::regclass
 GROUP BY indrelid
"""

# The jobs that the table had when it was last analyzed: their number, their status and the format of their keys.
STATISTICS = {
    "none": [],
    "empty": [(0, "done", None)],
    "one job": [(1, "pending", "order:0")],
    "no keys": [(BACKLOG, "pending", None)],
    "finished keys": [(BACKLOG, "done", "order:%s")],
    "waiting keys": [(BACKLOG, "pending", "earlier:%s")],
    "one frequent key": [(BACKLOG, "done", "order:0"), (100, "pending", None)],
}


def fill(count, status, key):
    run_sql(FILL_SQL, {"task": TASK, "count": count, "status": status, "key": key})


@pytest.fixture(params=STATISTICS)
def holder(request):
    """The id of the job with the key ``order:0``, which waits behind a backlog that has not been analyzed."""
    run_sql("TRUNCATE django_pgqueue_job CASCADE")  # so that the rollback also restores the sizes that ANALYZE stores
    for jobs in STATISTICS[request.param]:
        fill(*jobs)
        run_sql("ANALYZE django_pgqueue_job")
    Job.objects.filter(job_key="order:0").cancel()
    fill(BACKLOG, "pending", "order:%s")
    return unique.enqueue(0).job_id


def rows_read_by(action):
    [(before,)] = run_sql(ROWS_READ_SQL)
    action()
    return run_sql(ROWS_READ_SQL)[0][0] - before


def assert_few_rows_are_read(**actions):
    counts = {name: rows_read_by(action) for name, action in actions.items()}
    assert {name: count for name, count in counts.items() if not 0 < count <= MAX_ROWS} == {}


def test_enqueuing_a_duplicate(holder):
    dependency = insert()

    assert_few_rows_are_read(
        keep=lambda: unique.enqueue(0),
        bulk=lambda: unique.enqueue_many([[0], [BACKLOG], [BACKLOG + 1]]),
        dependent=lambda: unique.using(depends_on=[dependency]).enqueue(0),
        replace=lambda: unique.using(if_exists="replace").enqueue(0),
        debounce=lambda: unique.using(if_exists="debounce", delay=5, max_delay=9).enqueue(0),
        sql=lambda: run_sql("SELECT pgqueue_enqueue(%s, job_key => 'order:0')", [TASK]),
    )


def test_the_cached_plan_of_the_sql_function(holder):
    run_sql("SET LOCAL plan_cache_mode = force_generic_plan")

    assert_few_rows_are_read(sql=lambda: run_sql("SELECT pgqueue_enqueue(%s, job_key => 'order:0')", [TASK]))


def test_taking_the_key_of_an_expired_job(holder):
    update(holder, expires_at=ago(1))

    assert_few_rows_are_read(enqueue=lambda: unique.enqueue(0))


def test_a_deferred_call(holder):
    update(holder, started_at=ago(1))
    assert_few_rows_are_read(defer=lambda: unique.using(if_exists="replace").enqueue(0))
    run_sql(PLANNER_SETTINGS_SQL)  # the rest runs in a worker

    assert_few_rows_are_read(
        resolve=lambda: deferred_calls.resolve(connection, [DeferredCall.objects.get().pk]),
        enqueue=lambda: update(holder, status="done", finished_at=ago(0)),
    )


def test_a_scheduled_run(holder):
    schedule = Schedule.for_task(unique, "daily", "@daily", args=[0])
    schedule.save()
    tick = schedules.Tick(schedule.pk, timezone.now(), "", makes_job=True, following=None)

    assert_few_rows_are_read(manual=schedule.run_now, tick=lambda: schedules.enqueue_ticks(connection, [tick], "never"))


def test_actions_that_need_the_key(holder):
    failed, done = (
        Job.objects.filter(pk=insert(status, task_path=TASK, args=[0], job_key="order:0"))
        for status in ("failed", "done")
    )

    assert_few_rows_are_read(
        requeue=failed.requeue,
        spread=lambda: failed.requeue(spread="1h"),
        edit=lambda: failed.edit_and_requeue({"note": "new"}),
        run_again=done.run_again,
    )
