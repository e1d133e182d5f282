"""Whatever a job masks, its handler's job and its copies mask too, even after it has been deleted."""

import json
from hashlib import sha256
from html import unescape
from itertools import count

import pytest
from django.db import transaction
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from django_pgqueue.core.history import MAX_HISTORY_ENTRIES, MAX_STORED_ENTRIES
from django_pgqueue.core.masking import MASK
from django_pgqueue.models import Job
from django_pgqueue.models.calls import PREVIEW_BYTES, call_of
from django_pgqueue.models.search import Search
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import LIST, page_of, shown_ids, text_of
from tests.support.app import decorated_tasks
from tests.support.app.models import Mark
from tests.support.app.secret_tasks import BROKEN, sync

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def token(number):
    return sha256(str(number).encode()).hexdigest()[:20]


OLD, SESSION = token("old"), token("session")


def run(*, fails):
    Mark.objects.all().delete()
    if fails:
        Mark.objects.create(note=BROKEN)
    run_jobs()


def enqueue(**kwargs):
    return Job.objects.get(pk=sync.enqueue(token=OLD, url=f"https://crm.example/?t={OLD}", **kwargs).job_id)


def edited_job():
    job = enqueue()
    job.edit({"token": "replaced"})
    return job


def successor(job, how):
    """Run *job*, and return its handler's job or a copy, as the only job that is left."""
    run(fails=how == "handler")
    job.refresh_from_db()
    new_id = job.handler_job_id if how == "handler" else job.run_again().pk
    Job.objects.exclude(pk=new_id).delete()
    return Job.objects.get()


@pytest.fixture
def shown(viewer, pgqueue):
    """Return a function that gives all the text that a viewer sees of a job."""

    def read(job):
        pages = [unescape(text_of(viewer.get(url))) for url in (LIST, page_of(job), f"{LIST}dead-letters/")]
        return "\n".join([*pages, pgqueue("show", job.pk), pgqueue("list")]).replace("<wbr>", "")

    return read


class Family:
    """A job and those that are made from it. *secrets* has the values that each must mask, by its ID."""

    def __init__(self):
        self.numbers = count()
        self.secrets = {enqueue(session=SESSION).pk: {OLD}}

    def apply(self, step, position):
        if step in ("fail", "succeed"):
            self._run(fails=step == "fail")
        elif jobs := list(Job.objects.filter(status__in=STEPS[step]).order_by("pk")):
            getattr(self, step)(jobs[position % len(jobs)])

    def _run(self, fails):
        due = list(Job.objects.for_task(sync).filter(status="pending"))
        run(fails=fails)
        for job in due:
            job.refresh_from_db()
            self.secrets[job.pk].add(SESSION)
            if fails:
                self.secrets[job.handler_job_id] = set(self.secrets[job.pk])

    def edit(self, job):
        """Replace the token, and leave all earlier ones in the URL."""
        new = token(next(self.numbers))
        change = job.edit if job.status == "pending" else job.edit_and_requeue
        change({"token": new, "url": f"{job.kwargs['url']}&t={new}"})
        self.secrets[job.pk].add(new)

    def requeue(self, job):
        job.requeue()

    def copy(self, job):
        self.secrets[job.run_again().pk] = set(self.secrets[job.pk])

    def delete(self, job):
        if len(self.secrets) > 1:
            del self.secrets[job.pk]
            Job.objects.filter(pk=job.pk).delete()


# The statuses of the jobs that each step applies to.
STEPS = {
    "fail": (),
    "succeed": (),
    "edit": ("pending", "failed", "cancelled"),
    "requeue": ("failed", "cancelled"),
    "copy": ("done",),
    "delete": ("done", "failed", "cancelled"),
}


def on_the_oldest_job(steps):
    return [(step, 0) for step in steps.split()]


@settings(max_examples=12, derandomize=True, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(st.lists(st.tuples(st.sampled_from(list(STEPS)), st.integers(0, 3)), min_size=8, max_size=14))
@example(on_the_oldest_job("edit succeed copy delete edit succeed copy delete fail delete"))
@example(on_the_oldest_job("edit fail delete edit succeed copy delete fail requeue"))
def test_no_sequence_of_edits_failures_requeues_and_copies_reveals_a_secret(steps):
    with transaction.atomic():
        family = Family()

        for step in steps:
            family.apply(*step)

            for job in Job.objects.all():
                call = call_of(job)
                text = f"{call} {call.metadata} {call.failure} {call.scrub(job.last_error or '')}"
                assert [secret for secret in family.secrets[job.pk] if secret in text] == []
                assert f"https://crm.example/?t={MASK}" in text
        for secret in set().union(*family.secrets.values()):
            assert not any(secret in family.secrets[pk] for pk in Search(secret).ids_in(Job.objects.all(), None))
        transaction.set_rollback(True)


@pytest.mark.parametrize("path", ["handler", "copy", "copy copy", "copy handler"])
def test_a_replaced_secret_is_neither_shown_nor_found_on_a_later_job(viewer, shown, path):
    job = edited_job()

    for how in path.split():
        job = successor(job, how)

    text = shown(job)
    assert OLD in job.kwargs["url"] and OLD not in text and f"?t={MASK}" in text
    assert shown_ids(viewer.get(LIST, {"q": OLD})) == []
    assert shown_ids(viewer.get(LIST, {"q": "crm.example"})) == [job.pk]
    assert [entry.action for entry in job.history_entries] == (["copy"] if how == "copy" else [])


def test_what_a_job_has_inherited_outlasts_its_own_history(shown):
    job = successor(edited_job(), "copy")

    for _ in range(MAX_HISTORY_ENTRIES):
        job.hold()
        job.unhold()

    assert OLD not in shown(job)


@pytest.mark.parametrize("how", ["handler", "copy"])
def test_a_job_that_may_have_lost_edits_passes_that_on(viewer, how):
    job = enqueue()
    Job.objects.update(history=[{"action": "hold"}] * MAX_STORED_ENTRIES)

    job = successor(job, how)

    assert call_of(job).scrub("Could not open it") == MASK
    assert shown_ids(viewer.get(LIST, {"q": "Could"})) == []


@pytest.mark.parametrize("how", ["itself", "handler", "copy"])
def test_a_history_that_is_too_large_for_a_list_hides_the_arguments_there(viewer, shown, pgqueue, how):
    job = enqueue(session="".join(map(token, range(PREVIEW_BYTES // 5))))
    job.edit({"token": "replaced", "session": None})

    job = job if how == "itself" else successor(job, how)

    assert OLD not in shown(job)
    assert "crm.example" in text_of(viewer.get(page_of(job)))
    assert shown_ids(viewer.get(LIST, {"q": OLD})) == []
    assert [each["id"] for each in json.loads(pgqueue("list", "--json", "--search", "crm.example"))] == [job.pk]


def test_a_copy_inherits_only_the_saved_secrets_that_it_quotes_and_those_only_once(shown):
    job = successor(successor(enqueue(session=SESSION), "copy"), "copy")

    assert SESSION not in shown(job)
    assert [entry["details"]["metadata"] for entry in job.history[1:]] == [{"auth": SESSION}]


@pytest.mark.parametrize("flags", [[], ["--dry-run"]], ids=str)
def test_the_warning_about_an_edit_does_not_show_the_secret_that_it_replaces(pgqueue, flags):
    job_id = decorated_tasks.unknown.enqueue(f"?t={OLD}", password=OLD).job_id

    pgqueue("edit-waiting", job_id, "--set", "password=replaced", *flags)

    assert f"unknown(order_id='?t={MASK}', password={MASK}), may not fit" in pgqueue.errors
