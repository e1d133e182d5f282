"""A subclass that hides a job also hides the job of its handler, which repeats the arguments and the error."""

import json

import pytest
from django.contrib.admin import site
from django.db.models import Q

from django_pgqueue.admin import JobAdmin
from django_pgqueue.admin.hidden_handlers import without_hidden_handlers
from django_pgqueue.models import Job
from django_pgqueue.models.finding.table import SLICE_ROWS
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, OVERVIEW, page_of, run_action, shown_ids, text_of
from tests.support.app.models import Mark
from tests.support.app.secret_tasks import BROKEN, report, sync
from tests.support.helpers import run_sql
from tests.support.jobs import enqueue_jobs, make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

FILTERS = {
    "queue": Q(queue_name="slow"),
    "job key": Q(job_key="payroll"),
    "group": Q(lane="order:payroll"),
    "subquery": Q(pk__in=Job.objects.filter(queue_name="slow")),
}


@pytest.fixture
def handlers():
    """Return the failed handlers of a job in the queue "slow", and of another. Both are in the default queue."""
    Mark.objects.create(note=BROKEN)
    hidden = sync.using(queue_name="slow", job_key="payroll", order_key="payroll").enqueue("a", "private-salary")
    visible = sync.enqueue("a", "public-price")
    run_jobs()
    return [Job.objects.get(dead_letter__job_id=each.job_id) for each in (hidden, visible)]


@pytest.fixture
def override(monkeypatch):
    """Return a function that gives the site's admin for jobs a subclass with these methods."""
    model_admin = site.get_model_admin(Job)
    return lambda **methods: monkeypatch.setattr(model_admin, "__class__", type("SupportAdmin", (JobAdmin,), methods))


@pytest.fixture
def show_only(override):
    return lambda shown: override(get_queryset=lambda self, request: JobAdmin.get_queryset(self, request).filter(shown))


def delete_dead_letters():
    Job.objects.for_task(sync).discard()


def listed_handlers(client, **query):
    return set(Job.objects.for_task(report).filter(pk__in=shown_ids(client.get(LIST, query))))


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("condition", FILTERS.values(), ids=FILTERS)
def test_a_queryset_hides_only_the_handler_of_a_hidden_job(admin, handlers, show_only, condition, is_deleted):
    hidden, visible = handlers
    if is_deleted:
        delete_dead_letters()
    show_only(~condition)

    urls = [OVERVIEW, LIST, f"{LIST}dead-letters/", page_of(hidden), f"{LIST}{hidden.pk}/edit_and_requeue/"]
    pages = [text_of(admin.get(url, follow=True)) for url in urls]

    assert ["private-salary" in page for page in pages] == [False] * 5
    assert "public-price" in text_of(admin.get(page_of(visible)))
    assert listed_handlers(admin) == listed_handlers(admin, status="failed") == {visible}
    assert [listed_handlers(admin, q=text) for text in ("private-salary", "public-price")] == [set(), {visible}]


def test_an_action_on_all_jobs_leaves_the_hidden_handler_alone(admin, handlers, show_only):
    hidden, visible = handlers
    delete_dead_letters()
    show_only(~Q(queue_name="slow"))

    run_action(admin, "requeue", hidden, visible, confirmed="yes")

    assert [Job.objects.get(pk=each.pk).status for each in handlers] == ["failed", "pending"]


def test_a_copy_of_a_hidden_handler_is_hidden(admin, handlers, show_only):
    Mark.objects.all().delete()
    Job.objects.for_task(report).requeue()
    run_jobs()
    copies = [Job.objects.get(pk=each.pk).run_again() for each in handlers]
    Job.objects.exclude(status="pending").delete()
    show_only(~Q(queue_name="slow"))

    assert listed_handlers(admin) == {copies[1]}


def test_a_list_of_dead_letters_keeps_a_failed_handler_whose_job_was_requeued(admin, handlers, show_only):
    Job.objects.for_task(sync).requeue()
    show_only(Q(status="failed"))

    assert listed_handlers(admin) == set(handlers)


def test_a_handler_without_the_recorded_queue_is_hidden_once_its_job_is_gone(admin, handlers, show_only):
    run_sql("UPDATE django_pgqueue_job SET dead_letter = dead_letter - 'queue_name'")
    show_only(~Q(queue_name="slow"))
    assert listed_handlers(admin) == {handlers[1]}

    delete_dead_letters()

    assert listed_handlers(admin) == set()


@pytest.mark.parametrize("stored", [[], "text", {"job_id": "x"}, {"job_id": 10**30}], ids=str)
def test_an_invalid_column_does_not_break_the_list(admin, show_only, stored):
    make_job(dead_letter=stored)
    other = make_job()
    show_only(~Q(queue_name="slow"))

    assert shown_ids(admin.get(LIST)) == [other.pk]


def test_the_estimated_cost_of_searching_a_slice_causes_no_jit_compilation():
    count, jit_above_cost = 2000, 100_000
    enqueue_jobs(count)
    run_sql("ANALYZE django_pgqueue_job")

    [explained] = json.loads(without_hidden_handlers(Job.objects.exclude(queue_name="slow")).explain(format="json"))

    assert explained["Plan"]["Total Cost"] / count * SLICE_ROWS < jit_above_cost


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_permission_method_refuses_the_handler_of_a_refused_job(admin, handlers, override, is_deleted):
    if is_deleted:
        delete_dead_letters()
    override(has_view_permission=lambda self, request, obj=None: obj is None or obj.queue_name != "slow")

    answers = [
        admin.get(f"{LIST}{each.pk}/{page}/").status_code
        for each in handlers
        for page in ("change", "edit_and_requeue")
    ]

    assert answers == [403, 403, 200, 200]
    assert "private-salary" not in text_of(admin.get(f"{LIST}dead-letters/"))
