"""
No statement on dependencies reads a large fan-out or fan-in for the sake of other jobs.

Once one of those dominates the statistics, the planner may read the whole of the wrong index; see `checks.FAN_OUT_SQL`.
These tests count pages instead of reading plans, so that they also cover functions and triggers.
"""

import json
import pkgutil
from functools import partial
from importlib import import_module

import psycopg
import pytest
from django.db import connection, transaction

from django_pgqueue import db
from django_pgqueue.db import pruning
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL
from django_pgqueue.models import Job
from django_pgqueue.models.dependencies import dependencies_of, dependents_of, failed_dependencies_of
from tests.support.app.tasks import nothing
from tests.support.database.plans import fill
from tests.support.database.rows import ago
from tests.support.helpers import job_ids, run_sql

pytestmark = [pytest.mark.system, pytest.mark.django_db]

JOBS = 20  # of each kind, beside those of the fan
SMALL, LARGE = 2_000, 20_000
# A small table may be scanned whole, with fewer pages. Reading the larger fan's index once takes 70 pages more.
MARGIN = 2 * JOBS

# The rows that link the newest job with each of the *size* jobs before it.
FAN_SQL = """
INSERT INTO django_pgqueue_jobdependency ({columns})
SELECT last, id
  FROM (SELECT max(id) AS last FROM django_pgqueue_job) AS newest, generate_series(last - %(size)s, last - 1) AS id
"""
FANS = {"fan-out": "depends_on_id, job_id", "fan-in": "job_id, depends_on_id"}
PAGES_SQL = """
SELECT pg_stat_get_xact_blocks_fetched(indrelid) + sum(pg_stat_get_xact_blocks_fetched(indexrelid))::int
  FROM pg_index
 WHERE indrelid = 'django_pgqueue_jobdependency'::regclass
 GROUP BY indrelid
"""
PLANNERS = {
    "project": "SET LOCAL plan_cache_mode = force_custom_plan",
    "worker": f"SET LOCAL plan_cache_mode = force_custom_plan; {PLANNER_SETTINGS_SQL}",
    "generic": f"SET LOCAL plan_cache_mode = force_generic_plan; {PLANNER_SETTINGS_SQL}",
}
# This statement would scan the whole table without the planner settings, but its only caller applies them.
NEVER_RUN = {("db.dependencies.reports.STUCK_SQL", "project")}


def statements():
    """Return every statement that reads the table, so that a new one is checked too."""
    modules = [import_module(each.name) for each in pkgutil.walk_packages(db.__path__, f"{db.__name__}.")]
    return {
        f"{module.__name__.partition('.')[2]}.{name}": text
        for module in modules
        for name, text in vars(module).items()
        if name.endswith("_SQL") and not name.startswith("_")
        if "django_pgqueue_jobdependency" in text or "pgqueue_jobs_with_dependents" in text
    }


def fill_tables(fan, size):
    """Return the IDs of old jobs that have a dependent each, of old jobs that have none, and of those dependents."""
    # After this, the rollback also undoes what ANALYZE stores about the tables' sizes.
    run_sql("TRUNCATE django_pgqueue_job, django_pgqueue_jobdependency CASCADE")
    needed, unrelated = (job_ids(nothing.enqueue_many([[]] * JOBS)) for _ in range(2))
    fill(connection, "pending", size + 1)
    run_sql(FAN_SQL.format(columns=FANS[fan]), {"size": size})
    run_sql("ANALYZE django_pgqueue_job, django_pgqueue_jobdependency")
    dependents = [nothing.using(depends_on=[job_id]).enqueue().job_id for job_id in needed]
    Job.objects.filter(pk__in=needed + unrelated).update(status="done", created_at=ago(900), finished_at=ago(900))
    return needed, unrelated, dependents


def calls_for(ids):
    """Return functions that run each statement, trigger and queryset for the jobs *ids*."""
    parameters = {
        "id": ids[0],
        "ids": ids,
        "after": ids[0] - 1,
        "afters": [0] * JOBS,
        "limit": JOBS,
        "sample": JOBS,
        "older_than": 60.0,
        "related": pruning.MAX_RELATED_ROWS,
        "kept": [],
        "foreign_backends": [],
        "statuses": ["done"],
        "ignored": ["done"],
        "keep_blocking": True,
        "policies": ["wait"] * JOBS,
        "depends_on": ids[:1],
        "copies": json.dumps({job_id: -job_id for job_id in ids}),
    }
    job = Job.objects.get(pk=ids[0])
    return {
        # A queryset's subquery has a positional parameter.
        **{
            name: partial(execute, text, ids[:1] if "%s" in text else parameters) for name, text in statements().items()
        },
        "the trigger of a deletion": partial(execute, "DELETE FROM django_pgqueue_job WHERE id = ANY(%s)", [ids]),
        **{each.__name__: each(job).count for each in (dependencies_of, dependents_of, failed_dependencies_of)},
    }


def execute(statement, parameters):
    with psycopg.Cursor(connection.connection) as cursor:  # The server binds the values, as a generic plan requires.
        cursor.execute(statement, parameters)


def pages_read(call, planner):
    with transaction.atomic():
        run_sql(PLANNERS[planner])
        [(before,)] = run_sql(PAGES_SQL)
        call()
        [(after,)] = run_sql(PAGES_SQL)
        transaction.set_rollback(True)
    return after - before


def measure(fan, size):
    with transaction.atomic():
        pages = {
            (name, kind, planner): pages_read(call, planner)
            for kind, ids in zip(("needed", "unrelated", "dependents"), fill_tables(fan, size), strict=True)
            for name, call in calls_for(ids).items()
            for planner in PLANNERS
            if (name, planner) not in NEVER_RUN
        }
        transaction.set_rollback(True)
    return pages


@pytest.mark.parametrize("fan", FANS)
def test_the_pages_read_for_other_jobs_do_not_grow_with_a_fan(fan):
    small, large = measure(fan, SMALL), measure(fan, LARGE)

    grown = [f"{case}: {small[case]} and {pages}" for case, pages in large.items() if pages > small[case] + MARGIN]
    assert not grown, "\n".join(grown)
    assert large["db.pruning.PRUNE_SQL", "unrelated", "worker"] > JOBS
