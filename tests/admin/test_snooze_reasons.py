"""A snoozed job shows why, for as long as it waits for that reason."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue.core.outcomes import Snoozed
from django_pgqueue.db.finalize import finalize
from django_pgqueue.models import Job
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.admin.pages import LIST, page_of
from tests.support.app.handler_tasks import REPAIRED, await_export, renew_token
from tests.support.app.models import Mark
from tests.support.helpers import claim_one
from tests.support.jobs import enqueue_jobs

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


@pytest.fixture
def job():
    await_export.enqueue("Kx81mQ7zR2")
    run_jobs()
    return Job.objects.get()


@pytest.fixture
def shown(viewer, pgqueue, job):
    """Return a function that returns the two pages and the output of the two commands."""
    return lambda: [viewer.get(page_of(job)).text, viewer.get(LIST).text, pgqueue("show", str(job.pk)), pgqueue("list")]


def test_the_reason_is_masked_and_escaped(shown):
    *pages, one, listed = shown()

    assert all("Snoozed: The &lt;export&gt; for ******** isn&#x27;t ready." in page for page in pages)
    assert all("Snoozed: The <export> for ******** isn't ready." in text for text in (one, listed))
    assert not any("Kx81mQ7zR2" in text for text in shown())


def test_a_secret_that_the_task_has_replaced_is_masked_too(viewer):
    renew_token.enqueue("old-t0ken")
    run_jobs()

    assert "Snoozed: ******** has expired." in viewer.get(LIST).text


def test_it_is_neither_an_error_nor_progress(job):
    assert (job.last_error, job.progress, job.failed_attempts.count()) == (None, None, 0)


def fail_next_attempt(job):
    Mark.objects.create(note=REPAIRED)
    advance_time("61m")


@pytest.mark.parametrize("change", [fail_next_attempt, Job.cancel, lambda job: job.cancel() and job.requeue()])
def test_it_is_gone_once_the_job_no_longer_waits_for_it(job, shown, change):
    change(job)

    assert not any("Snoozed" in text for text in shown())


def test_one_statement_stores_each_jobs_own_reason():
    ids = enqueue_jobs(3)
    outcomes = [Snoozed(claim_one().claim, 60, str(job_id) * 600) for job_id in ids]

    with CaptureQueriesContext(connection) as queries:
        finalize(connection, outcomes[::-1])

    assert len(queries) == 1
    assert dict(Job.objects.values_list("pk", "snooze_reason")) == {pk: (str(pk) * 600)[:500] for pk in ids}
