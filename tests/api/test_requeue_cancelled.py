"""In Python, commands and the admin, a requeue takes cancelled jobs only if it names them, and they keep their time."""

import pytest
from django.db.models import Q

from django_pgqueue.models import Job
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, run_action, text_of
from tests.support.app.action_tasks import step
from tests.support.app.tasks import nothing
from tests.support.jobs import make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

STEP = step.module_path
METHODS = {
    "requeue": lambda jobs: jobs.requeue(),
    "gradually": lambda jobs: jobs.requeue(limit=5),
    "edit": lambda jobs: jobs.edit_and_requeue({"note": "new"}),
}
COMMANDS = [["requeue"], ["requeue", "--limit", "5"], ["edit", "--set", "note=new"]]


@pytest.fixture
def failed():
    return make_job("failed", task_path=STEP, args=["failed"])


@pytest.fixture
def cancelled():
    job = Job.objects.get(pk=step.using(run_after="30d").enqueue("cancelled").id)
    job.cancel()
    return job


def ran(results):
    return [result.args[0] for result in results]


def assert_only_the_dead_letter_runs():
    assert (ran(run_jobs()), ran(advance_time("31d"))) == (["failed"], [])


def assert_the_cancelled_job_runs_at_its_time():
    assert "cancelled" not in ran([*run_jobs(), *advance_time("29d")])
    assert ran(advance_time("2d")) == ["cancelled"]


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    "select",
    [
        lambda jobs: jobs.all(),
        lambda jobs: jobs.for_task(step),
        lambda jobs: jobs.for_task(step).dry_run(),
        lambda jobs: jobs.exclude(status="done"),
        lambda jobs: jobs.filter(pk__gt=0),
        lambda jobs: jobs.filter(pk__in=jobs.for_task(step)),
        lambda jobs: jobs.filter(Q(status="failed") | Q(priority=0)),
    ],
)
def test_a_queryset_that_does_not_name_its_cancelled_jobs_changes_nothing(failed, cancelled, select, method):
    with pytest.raises(ValueError, match=f"cancelled ones, such as job {cancelled.pk}"):
        METHODS[method](select(Job.objects))

    assert advance_time("31d") == []


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    "select",
    [
        lambda job: Job.objects.filter(pk=job.pk),
        lambda job: Job.objects.filter(pk__in=[job.pk, 0]),
        lambda job: Job.objects.filter(status="cancelled"),
        lambda job: Job.objects.for_task(step).filter(status__in=["failed", "cancelled"]),
        lambda job: Job.objects.exclude(cancel_reason="expired"),
    ],
)
def test_a_queryset_that_names_a_cancelled_job_requeues_it(failed, cancelled, select, method):
    METHODS[method](select(cancelled))

    assert_the_cancelled_job_runs_at_its_time()


def test_a_queryset_without_cancelled_jobs_needs_no_status(failed):
    make_job("cancelled")

    Job.objects.for_task(step).requeue()

    assert_only_the_dead_letter_runs()


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("flags", ["--all", f"--task {STEP}", "--queue default", "--search e"])
def test_a_commands_filter_leaves_out_cancelled_jobs_and_says_so(pgqueue, failed, cancelled, words, flags):
    assert pgqueue(*words, *flags.split()) == "1 requeued\n"

    assert "add --status cancelled" in pgqueue.errors
    assert_only_the_dead_letter_runs()


def test_a_command_mentions_cancelled_jobs_only_if_some_match(pgqueue, failed):
    make_job("cancelled")

    pgqueue("requeue", "--task", STEP)

    assert pgqueue.errors == ""


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
@pytest.mark.parametrize("flags", ["{id}", "--status cancelled", f"--task {STEP} --status failed,cancelled"])
def test_a_command_that_names_a_cancelled_job_requeues_it(pgqueue, failed, cancelled, words, flags):
    pgqueue(words[0], *flags.format(id=cancelled.pk).split(), *words[1:])

    assert "keep their time" in pgqueue.errors
    assert_the_cancelled_job_runs_at_its_time()


@pytest.mark.parametrize("in_admin", [False, True])
def test_cancelled_dependencies_are_requeued_on_request(pgqueue, admin, cancelled, in_admin):
    dependent = nothing.using(depends_on=[cancelled]).enqueue()

    if in_admin:
        submit_form(admin.post(f"{LIST}{dependent.job_id}/requeue_cancelled_dependencies/"))
    else:
        pgqueue("requeue", "--dependencies-of", dependent.id, "--status", "cancelled")

    assert run_jobs() == [] and len(advance_time("31d")) == 2


@pytest.mark.parametrize("query", ["", f"?task={STEP}", "?queue=default", "?q=e"])
def test_all_matching_jobs_in_the_admin_are_the_dead_letters(admin, failed, cancelled, query):
    question = run_action(admin, "requeue", failed, query=query, select_across="1")
    submit_form(question)

    assert "1 job will be changed" in text_of(question) and "Only dead letters are requeued" in text_of(question)
    assert_only_the_dead_letter_runs()


@pytest.mark.parametrize(("query", "select_across"), [("?status=cancelled", "1"), ("", "0")])
def test_the_admin_requeues_a_cancelled_job_on_its_tab_or_if_it_is_selected(admin, cancelled, query, select_across):
    question = run_action(admin, "requeue", cancelled, query=query, select_across=select_across)
    submit_form(question)

    assert "Only dead letters" not in text_of(question)
    assert_the_cancelled_job_runs_at_its_time()
