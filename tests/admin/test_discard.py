"""Dead letters that people throw away: in the admin, and by the verb beneath it."""

import pytest

from django_pgqueue.models import Job, JobAttempt
from tests.support.admin_pages import (
    LIST,
    act,
    history,
    locked_elsewhere,
    make_attempt,
    make_job,
    make_jobs,
    press,
    said,
    text_of,
)

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


def test_a_dead_letter_is_discarded_on_its_page_and_the_history_has_it(admin, admin_user):
    job = make_job("failed")
    make_attempt(job)

    response = press(admin, "discard", job)

    assert said(response) == [("success", f"Job {job.pk} was discarded.")]
    assert not Job.objects.exists() and not JobAttempt.objects.exists()
    assert history() == [(job.pk, f"add {job.pk}", admin_user.pk, 2, "Discarded.")]


def test_of_selected_jobs_only_dead_letters_are_discarded(admin):
    dead, done = make_job("failed"), make_job("done")

    response = act(admin, "discard", dead, done)

    assert said(response) == [
        ("success", "1 job was discarded."),
        ("warning", "1 job was skipped because it has not failed."),
    ]
    assert [job.pk for job in Job.objects.all()] == [done.pk]
    assert [entry[:2] for entry in history()] == [(dead.pk, f"add {dead.pk}")]


def test_a_whole_cause_is_discarded_after_a_question(admin):
    for job in make_jobs(3, "failed"):
        make_attempt(Job.objects.get(pk=job))
    causes = text_of(admin.get(f"{LIST}dead-letters/"))
    assert 'value="discard"' in causes
    cause = "?status=failed&task=tests.support.app.tasks.add&fingerprint=f"

    question = act(admin, "discard", Job(pk=0), query=cause, select_across="1")
    response = act(admin, "discard", Job(pk=0), query=cause, select_across="1", confirmed="yes")

    assert "This cannot be undone." in text_of(question)
    assert said(response) == [("success", "3 jobs were discarded.")]
    assert not Job.objects.exists()


def test_it_needs_its_own_right(operator):
    job = make_job("failed")

    assert operator.post(f"{LIST}{job.pk}/discard/").status_code == 403
    assert 'value="discard"' not in text_of(operator.get(f"{LIST}dead-letters/"))


@pytest.mark.django_db(transaction=True)
def test_one_that_somebody_holds_is_busy(admin):
    job = make_job("failed")

    with locked_elsewhere(job):
        assert said(act(admin, "discard", job))[0][0] == "warning"
        assert Job.objects.filter(pk=job.pk).discard().busy == 1

    assert job.discard()
