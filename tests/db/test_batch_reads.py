"""
An operation on a batch reads rows in proportion to the batch, beside a million other jobs and with any statistics.

To print the rows that each one reads, run this file with ``-m '' -rP``.
"""

from collections import Counter
from contextlib import contextmanager
from io import StringIO

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import Count

from django_pgqueue.db import pruning
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL
from django_pgqueue.execution.results import DependencyResults
from django_pgqueue.models import Job
from django_pgqueue.models.statuses import index_scans
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, page_of, run_action, text_of
from tests.support.app.tasks import add, nothing
from tests.support.database.reads import rows_read_by
from tests.support.helpers import run_sql

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

OTHERS = 1_000_000
SIZES = (2_000, 20_000)
MAX_ROWS_PER_JOB = 25
FIXED_ROWS = 60_000  # A page's menus and counts sample the table, whatever it shows.

FILL_SQL = """
INSERT INTO django_pgqueue_job (backend, queue_name, priority, task_path, args, kwargs, status, attempts, max_attempts,
                                claim_version, created_at, finished_at)
SELECT 'default', 'default', 0, %(path)s, '[1, 2]', '{}', status, 0, 5, 0, now() - interval '1 day',
       CASE WHEN status <> 'pending' THEN now() - interval '1 day' END
  FROM generate_series(0, %(count)s - 1) AS n,
       LATERAL (SELECT (%(statuses)s::text[])[n %% cardinality(%(statuses)s::text[]) + 1] AS status) AS chosen
RETURNING id
"""
HALFWAY = ["failed", "cancelled", *["pending"] * 4, *["done"] * 4]
WAITING = ["pending", "blocked", "held"]


def fill(task, count, statuses):
    return [pk for (pk,) in run_sql(FILL_SQL, {"path": task.module_path, "count": count, "statuses": statuses})]


@pytest.fixture(scope="module")
def others(django_db_setup, django_db_blocker):
    """The statistics date from when all jobs were done, so the planner takes the other indexes for empty."""
    with django_db_blocker.unblock(), rolled_back():
        run_sql("SET CONSTRAINTS ALL IMMEDIATE; SET LOCAL max_parallel_workers_per_gather = 0")
        run_sql("SET LOCAL statement_timeout = 0; TRUNCATE django_pgqueue_job, django_pgqueue_jobdependency CASCADE")
        [first, *_] = fill(nothing, OTHERS * 7 // 10, ["done"])
        nothing.using(depends_on=[first]).enqueue_many([[]] * 30)
        run_sql("ANALYZE django_pgqueue_job, django_pgqueue_jobdependency")
        fill(nothing, OTHERS * 3 // 10, ["pending", "failed", "cancelled"])
        yield


@contextmanager
def rolled_back():
    with transaction.atomic():
        yield
        transaction.set_rollback(True)


class Batch:
    """The operations. Each checks its result, so that none passes by doing nothing."""

    def __init__(self, size, admin, *, is_finished):
        self.size, self.admin = size, admin
        self.ids = fill(add, size, ["done"] if is_finished else HALFWAY)
        result = nothing.using(depends_on=self.ids, on_dependency_failure="run").enqueue()
        if is_finished:
            run_sql("UPDATE django_pgqueue_job SET status = 'done', finished_at = now() WHERE id = %s", [result.job_id])
        self.summary = Job.objects.get(pk=result.job_id)
        self.jobs = self.summary.dependency_jobs()
        self.query = f"?dependencies_of={self.summary.pk}"

    def share(self, *statuses):
        return self.size * sum(map(HALFWAY.count, statuses)) // len(HALFWAY)

    def python_counts(self):
        assert self.summary.dependency_counts().cancelled == self.share("cancelled")

    def python_count_by_status(self):
        assert dict(self.jobs.values_list("status").annotate(Count("pk"))) == Counter(HALFWAY * (self.size // 10))

    def python_first_failures(self):
        assert len(self.jobs.filter(status="failed").order_by("pk")[:20]) == 20

    def python_any_held(self):
        assert not self.jobs.filter(status="held").exists()

    def python_any_unfinished(self):
        assert self.jobs.filter(finished_at=None).exists()

    def python_read_results(self):
        assert sum(1 for _ in DependencyResults("default", self.summary.pk, "default")) == self.size

    def python_cancel_waiting(self):
        assert self.jobs.filter(status__in=WAITING).cancel().changed == self.share("pending")

    def python_cancel(self):
        assert self.jobs.cancel().changed == self.share("pending")

    def python_requeue_failed(self):
        assert self.jobs.filter(status="failed").requeue().changed == self.share("failed")

    def python_requeue_cancelled(self):
        assert self.jobs.filter(status="cancelled").requeue().changed == self.share("cancelled")

    def python_prune(self):
        assert self.jobs.prune(0) == self.size

    def command_show(self):
        assert f"of {self.size:,} done" in command("show", self.summary.pk)

    def command_requeue(self):
        output = command("requeue", "--dependencies-of", self.summary.pk)
        assert f"{self.share('failed', 'cancelled')} requeued" in output

    def command_requeue_failed(self):
        output = command("requeue", "--dependencies-of", self.summary.pk, "--status", "failed")
        assert f"{self.share('failed')} requeued" in output

    def command_prune(self):
        assert f"{self.size} done" in command("prune", "--task", add.module_path, "--older-than", "1h")

    def admin_page(self):
        assert f"of {self.size:,} done" in text_of(self.admin.get(page_of(self.summary)))

    def admin_list(self):
        assert self.admin.get(LIST + self.query).context["cl"].result_list

    def admin_list_failed(self):
        assert self.admin.get(f"{LIST}{self.query}&status=failed").context["cl"].result_list

    def admin_cancel(self):
        question = run_action(self.admin, "cancel", self.summary, query=self.query, select_across="1")
        assert f"{self.share('pending')} jobs" in text_of(submit_form(question))

    def admin_requeue_failed(self):
        answer = self.admin.post(f"{LIST}{self.summary.pk}/requeue_dependencies/", follow=True)
        assert f"{self.share('failed')} jobs" in text_of(answer)

    def admin_requeue_cancelled(self):
        question = self.admin.post(f"{LIST}{self.summary.pk}/requeue_cancelled_dependencies/")
        assert f"{self.share('cancelled')} jobs" in text_of(submit_form(question))

    def worker_prune(self):
        run_sql(PLANNER_SETTINGS_SQL)
        pruned, deleted = pruning.Pruned(0, self.ids[0] - 1, False), 0
        while not pruned.finished:
            pruned = pruning.prune(connection, pruned.last_id, 3_600, 1_000)
            deleted += pruned.deleted
        assert deleted == self.size


OPERATIONS = [name for name in vars(Batch) if name.startswith(("python_", "command_", "admin_", "worker_"))]


def command(*words):
    call_command("pgqueue", *map(str, words), stdout=(output := StringIO()), stderr=StringIO())
    return output.getvalue()


def skip_dead_entries():
    """Earlier operations have rolled back many rows. An index scan marks their entries, so that they aren't counted."""
    with index_scans("default"):
        list(Job.objects.order_by("-pk")[:1])
        Job.objects.filter(status="done", task_path=add.module_path).order_by("task_path", "pk").first()
        for status in ("pending", "failed", "cancelled"):
            Job.objects.filter(status=status).count()


def measure(operation, size, admin, statistics):
    skip_dead_entries()
    with rolled_back():
        batch = Batch(size, admin, is_finished=operation.endswith("prune"))
        if statistics == "fresh":
            run_sql("ANALYZE django_pgqueue_job, django_pgqueue_jobdependency")
        return rows_read_by(getattr(batch, operation))


@pytest.mark.usefixtures("others", "in_english")
@pytest.mark.parametrize("statistics", ["stale", "fresh"])  # in this order, because ANALYZE outlasts a rollback in part
def test_the_rows_read_depend_on_the_batch(admin, statistics):
    rows = {(name, size): measure(name, size, admin, statistics) for name in OPERATIONS for size in SIZES}

    print(f"{statistics + ' statistics':<26}", *(f"{size:>10,}" for size in SIZES))
    for name in OPERATIONS:
        print(f"{name:<26}", *(f"{rows[name, size]:>10,}" for size in SIZES))
    allowed = {(name, size): MAX_ROWS_PER_JOB * size + FIXED_ROWS * name.startswith("admin") for name, size in rows}
    assert {case: count for case, count in rows.items() if count > allowed[case]} == {}
