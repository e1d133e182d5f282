"""Django drops a form that is sent after the login has expired. The next page says so."""

import pytest

from django_pgqueue.models import Effect, Job, Pause, Schedule, Worker
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, OVERVIEW, text_of
from tests.support.features.monitoring import make_worker
from tests.support.features.schedules import make_schedule
from tests.support.jobs import make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

DROPPED = "Nothing was changed. If you had to log in again, repeat the action."
CONFIRMED = {"action": "discard", "select_across": 1, "_selected_action": 0, "confirmed": "yes"}
FORMS = [
    *("job/", "job/?status=failed&q=add", "job/{job}/change/", "job/{job}/edit_and_requeue/", "job/{job}/discard/"),
    *("job/{job}/requeue/", "job/tasks/pause/", "job/tasks/resume/", "job/groups/override/", "job/groups/reset/"),
    *("worker/", "pause/", "pause/add/", "effect/", "schedule/", "schedule/add/", "schedule/{schedule}/run_now/"),
]


def log_in(login_page, user):
    return submit_form(login_page, username=user.username, password="password")


def stored():
    return [list(model.objects.values()) for model in (Job, Worker, Pause, Effect, Schedule)]


@pytest.mark.parametrize("form", FORMS)
def test_the_page_after_the_login_says_once_that_nothing_was_changed(client, admin_user, form):
    make_worker()
    url = OVERVIEW + form.format(job=make_job("failed").pk, schedule=make_schedule().pk)
    before = stored()

    page = log_in(client.post(url, CONFIRMED, follow=True), admin_user)

    assert text_of(page).count(DROPPED) == 1 and stored() == before
    assert DROPPED not in text_of(client.get(page.redirect_chain[-1][0]))


def test_a_login_on_the_way_to_a_page_has_no_message(client, admin_user):
    assert DROPPED not in text_of(log_in(client.get(LIST, follow=True), admin_user))


def test_another_tab_does_not_take_the_message(client, admin_user):
    client.post(LIST, CONFIRMED)
    client.get(LIST)
    client.force_login(admin_user)

    assert DROPPED not in text_of(client.get(f"{OVERVIEW}worker/"))
    assert DROPPED in text_of(client.get(LIST))


def test_a_form_of_a_user_who_is_logged_in_has_no_message(admin):
    make_job("failed")

    assert DROPPED not in text_of(admin.post(LIST, CONFIRMED, follow=True)) and not Job.objects.exists()
