"""A summary job counts the jobs on which it depends, selects them for actions, and reads their results."""

import copy
import pickle

import pytest
from django.db import connection
from django.db.models import Count, Exists, OuterRef, Q
from django.test.utils import CaptureQueriesContext

from django_pgqueue import DependencyCounts
from django_pgqueue.execution import results
from django_pgqueue.execution.results import DependencyResults
from django_pgqueue.models import Job, Status
from django_pgqueue.testing import run_jobs
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, page_of, run_action, text_of
from tests.support.app.option_tasks import acollect, collect
from tests.support.app.tasks import add, nothing
from tests.support.app.tenant_tasks import report
from tests.support.database.rows import HOUR, ago
from tests.support.jobs import make_job
from tests.support.projects.tenants import project_with_tenants, schema_context

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

STATUSES = ("done", "pending", "held", "failed", "cancelled")


class Batch:
    """A summary with a dependency in each status, beside another job in each."""

    def __init__(self, statuses=STATUSES):
        self.ids = {status: make_job(status).pk for status in statuses}
        self.others = {make_job(status).pk: status for status in STATUSES}
        self.result = nothing.using(depends_on=[*self.ids.values()]).enqueue()
        self.summary = Job.objects.get(pk=self.result.job_id)

    def changes(self):
        """Return the new status of each dependency that has one, by its first."""
        assert dict(Job.objects.filter(pk__in=self.others).values_list("pk", "status")) == self.others
        now = dict(Job.objects.values_list("pk", "status"))
        return {status: now[pk] for status, pk in self.ids.items() if now[pk] != status}


@pytest.fixture
def batch():
    return Batch()


class TestCounts:
    @pytest.mark.parametrize("handle", ["result", "summary"])
    def test_cancelled_and_expired_jobs_are_a_part_of_the_failed_ones(self, handle):
        batch = Batch([*STATUSES, "running"])
        Job.objects.filter(pk=batch.ids["running"]).cancel()
        Job.objects.filter(pk=batch.ids["running"]).update(cancel_reason="expired")
        Job.objects.filter(pk=batch.ids["held"]).delete()

        counts = getattr(batch, handle).dependency_counts()

        assert counts == DependencyCounts(total=6, done=1, failed=4, cancelled=2)

    def test_a_cancelled_job_and_a_dead_letter_give_different_counts(self):
        assert Batch(["cancelled"]).result.dependency_counts() != Batch(["failed"]).result.dependency_counts()

    @pytest.mark.parametrize("status", Status.values)
    def test_a_batch_is_finished_exactly_when_none_of_its_jobs_is_live(self, status):
        summary = Batch([status]).result
        jobs = summary.dependency_jobs()

        assert summary.dependency_counts().is_finished == (status in ("done", "failed", "cancelled"))
        assert summary.dependency_counts().is_finished != jobs.live().exists()
        assert jobs.waiting().exists() == (status in ("pending", "blocked", "held"))

    def test_a_batch_whose_jobs_were_deleted_is_finished(self):
        batch = Batch(["pending"])
        batch.result.dependency_jobs().delete()

        assert batch.result.dependency_counts().is_finished

    @pytest.mark.parametrize(
        ("numbers", "text"),
        [
            ((0, 0, 0, 0), "0 of 0 done"),
            ((2_000, 21, 3, 0), "21 of 2,000 done, 3 failed"),
            ((2_000, 21, 1_979, 1_979), "21 of 2,000 done, 1,979 cancelled"),
            ((2_000, 21, 1_979, 1_976), "21 of 2,000 done, 3 failed, 1,976 cancelled"),
        ],
    )
    def test_the_text_names_each_job_once_also_after_a_cache_has_stored_it(self, numbers, text):
        counts = DependencyCounts(*numbers)

        assert {str(each) for each in (counts, pickle.loads(pickle.dumps(counts)), copy.copy(counts))} == {text}

    def test_the_page_and_the_command_each_count_once(self, admin, pgqueue, batch):
        with CaptureQueriesContext(connection) as queries:
            outputs = pgqueue("show", batch.result.id), text_of(admin.get(page_of(batch.summary)))
            statements = [query["sql"] for query in queries]

        assert [each.count("1 of 5 done, 1 failed, 1 cancelled") for each in outputs] == [1, 2]
        assert sum("count(*) FILTER (WHERE status = 'cancelled')" in each for each in statements) == 2


# Each is applied to the dependencies, and to a plain queryset of the same jobs.
QUERIES = {
    "filter": lambda jobs: set(jobs.filter(status__in=["failed", "held"])),
    "exclude": lambda jobs: set(jobs.exclude(status="done")),
    "either": lambda jobs: set(jobs.filter(Q(status="done") | Q(finished_at=None))),
    "or": lambda jobs: set(jobs.filter(status="done") | Job.objects.filter(status="held")),
    "and": lambda jobs: set(Job.objects.filter(status="held") & jobs),
    "union": lambda jobs: set(jobs.filter(status="done").union(Job.objects.filter(status="held"))),
    "slice": lambda jobs: list(jobs.exclude(status="done").order_by("-pk")[1:3]),
    "count of a slice": lambda jobs: jobs.exclude(status="done")[:9].count(),
    "exists": lambda jobs: [jobs.filter(status=status).exists() for status in ("held", "running")],
    "groups": lambda jobs: dict(jobs.exclude(status="held").values_list("status").annotate(Count("pk"))),
    "aggregate": lambda jobs: jobs.aggregate(failed=Count("pk", filter=Q(status="failed"))),
    "distinct": lambda jobs: jobs.values("queue_name").distinct().count(),
    "subquery": lambda jobs: set(Job.objects.filter(pk__in=jobs.filter(status="failed"))),
    "correlated": lambda jobs: set(Job.objects.filter(Exists(jobs.filter(status="failed", pk=OuterRef("pk"))))),
    "join": lambda jobs: set(jobs.filter(status="failed", failed_attempts=None)),
    "iterator": lambda jobs: set(jobs.filter(status="held").only("pk").iterator()),
    "lock": lambda jobs: set(jobs.filter(status="held").select_for_update()),
    "pickle": lambda jobs: set(pickle.loads(pickle.dumps(jobs)).filter(status="held")),
    "update": lambda jobs: jobs.filter(status="held").update(priority=3),
}


class TestDependencyJobs:
    @pytest.mark.parametrize("handle", ["result", "summary"])
    def test_they_are_the_dependencies_that_still_exist(self, batch, handle):
        Job.objects.filter(pk=batch.ids.pop("done")).delete()

        assert {job.pk for job in getattr(batch, handle).dependency_jobs()} == {*batch.ids.values()}

    def test_a_job_without_dependencies_has_none_to_cancel(self, batch):
        assert not nothing.enqueue().dependency_jobs().cancel()
        assert batch.changes() == {}

    @pytest.mark.parametrize("query", QUERIES)
    def test_they_are_an_ordinary_queryset(self, batch, query):
        plain = Job.objects.filter(pk__in=[*batch.ids.values()])

        assert QUERIES[query](batch.summary.dependency_jobs()) == QUERIES[query](plain)

    def test_a_later_filter_matches_no_index_of_a_status(self, batch):
        with CaptureQueriesContext(connection) as queries:
            batch.summary.dependency_jobs().filter(status="failed").count()

        assert '"status" COLLATE "C" = ' in queries[0]["sql"]

    def test_a_repeated_job_key_loses_no_job(self):
        ids = report.enqueue_many([[number] for number in (1, 2, 3, 4, 2)])

        assert nothing.using(depends_on=ids).enqueue().dependency_jobs().cancel().changed == 4

    def test_a_cancellation_takes_the_unfinished_ones(self, batch):
        changed = batch.result.dependency_jobs().cancel()

        assert (changed.changed, changed.skipped) == (2, 3)
        assert batch.changes() == {"pending": "cancelled", "held": "cancelled"}

    @pytest.mark.parametrize("status", ["failed", "cancelled"])
    def test_a_requeue_takes_cancelled_ones_only_by_their_status(self, batch, status):
        with pytest.raises(ValueError, match="These jobs include cancelled ones"):
            batch.result.dependency_jobs().requeue()
        batch.result.dependency_jobs().filter(status=status).requeue()

        assert batch.changes() == {status: "pending"}

    @pytest.mark.django_db(transaction=True)
    def test_a_tenant_gets_none_of_another_tenant(self):
        with project_with_tenants():
            parts = []
            for number, name in enumerate(("public", "blue", "green")):
                with schema_context(name):
                    parts.append(report.enqueue(number))
            result = nothing.using(depends_on=parts).enqueue()
            handles = result, Job.objects.get(pk=result.job_id)

            with schema_context("green"):
                assert [{job.args[0] for job in each.dependency_jobs()} for each in handles] == [{0, 2}] * 2
            assert result.dependency_jobs().count() == 3


class TestRequeuing:
    @pytest.mark.parametrize(
        ("status", "buttons"),
        [("done", []), ("failed", ["failed"]), ("cancelled", ["cancelled"])],
    )
    def test_the_page_offers_only_the_buttons_that_apply(self, admin, status, buttons):
        page = text_of(admin.get(page_of(Batch([status]).summary)))

        assert [each for each in ("failed", "cancelled") if f"Requeue {each} dependencies" in page] == buttons

    def test_a_done_summary_is_out_of_date_after_a_requeue(self, admin):
        def page():
            return admin.get(page_of(summary))

        rows = [make_job("done", finished_at=ago(HOUR)), make_job("failed", finished_at=ago(HOUR), args=[1, 2])]
        summary = Job.objects.get(pk=nothing.using(depends_on=rows, on_dependency_failure="run").enqueue().job_id)
        run_jobs()
        assert "out of date" not in text_of(page())

        admin.post(f"{LIST}{summary.pk}/requeue_dependencies/")
        assert "out of date" in text_of(page())
        run_jobs()
        assert "out of date" in text_of(page()) and 'id="pgqueue-run_again"' in page().text

        summary = Job.objects.get(pk=summary.pk).run_again()
        run_jobs()
        assert Job.objects.get(pk=summary.pk).status == "done" and "out of date" not in text_of(page())

    def test_the_first_button_takes_only_dead_letters(self, admin, batch):
        admin.post(f"{LIST}{batch.summary.pk}/requeue_dependencies/")

        assert batch.changes() == {"failed": "pending"}

    def test_the_second_button_asks_and_then_takes_only_cancelled_jobs(self, admin, batch):
        question = admin.post(f"{LIST}{batch.summary.pk}/requeue_cancelled_dependencies/")
        assert batch.changes() == {}

        submit_form(question)

        assert batch.changes() == {"cancelled": "pending"}

    @pytest.mark.parametrize(("tab", "status"), [("", "failed"), ("&status=cancelled", "cancelled")])
    def test_the_list_takes_cancelled_jobs_only_in_their_tab(self, admin, batch, tab, status):
        query = f"?dependencies_of={batch.summary.pk}{tab}"

        submit_form(run_action(admin, "requeue", batch.summary, query=query, select_across="1"))

        assert batch.changes() == {status: "pending"}

    def test_the_command_takes_both(self, pgqueue, batch):
        pgqueue("requeue", "--dependencies-of", batch.result.id)

        assert batch.changes() == {"failed": "pending", "cancelled": "pending"}

    @pytest.mark.parametrize(("line", "status"), [(0, "failed"), (1, "cancelled")])
    def test_show_prints_a_command_for_each(self, pgqueue, batch, line, status):
        commands = [each for each in pgqueue("show", batch.result.id).splitlines() if "To requeue them" in each]

        pgqueue(*commands[line].partition(" pgqueue ")[2].split())

        assert batch.changes() == {status: "pending"}


class TestReadingResults:
    @pytest.fixture
    def reads(self, monkeypatch):
        """The number of jobs in each read."""
        sizes, read = [], DependencyResults._read
        monkeypatch.setattr(DependencyResults, "_read", lambda self, ids: sizes.append(len(ids)) or read(self, ids))
        return sizes

    @pytest.mark.parametrize("task", [collect, acollect])
    @pytest.mark.parametrize("column", ["args", "kwargs", "return_value"])
    def test_large_jobs_are_read_a_few_at_a_time_however_well_they_compress(self, reads, monkeypatch, task, column):
        monkeypatch.setattr(results, "BATCH_BYTES", 100_000)
        shares = [1.1, 0.4, 0.4, 0.4, 0, 0, 1.1, 0]
        ids = add.enqueue_many([[number, 0] for number in range(len(shares))])
        run_jobs()
        for job_id, share in zip(ids, shares, strict=True):
            text = "x" * int(share * results.BATCH_BYTES)
            Job.objects.filter(pk=job_id).update(**{column: {"text": text} if column == "kwargs" else [text]})

        task.using(depends_on=ids).enqueue()
        [summary] = run_jobs(raise_errors=True)

        assert (reads, len(summary.return_value)) == ([1, 2, 3, 1, 1], len(shares))

    def test_small_and_deleted_jobs_are_read_in_full_batches(self, reads, monkeypatch):
        monkeypatch.setattr(results, "BATCH_ROWS", 4)
        ids = add.enqueue_many([[1, 2]] * 9)
        summary = nothing.using(depends_on=ids).enqueue()
        Job.objects.filter(pk=ids[2]).delete()

        missing = [each.is_missing for each in DependencyResults("default", summary.job_id, "default")]

        assert (reads, missing) == ([4, 4, 1], [number == 2 for number in range(9)])
