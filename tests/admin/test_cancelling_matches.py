"""A search offers to cancel all that it finds, whichever statuses those jobs wait in."""

import pytest
from django.contrib import admin as django_admin

from django_pgqueue.models import Job
from tests.support.admin.pages import LIST
from tests.support.app import mail_tasks

pytestmark = pytest.mark.django_db


def enqueue(recipient="ada", task=mail_tasks.send):
    return Job.objects.get(pk=task.enqueue(recipient).job_id)


def buttons(client, **query):
    return [action.name for action in client.get(LIST, query).context["matching_actions"]]


def test_the_button_is_offered_once_for_a_search_that_has_unfinished_jobs(operator, viewer):
    enqueue()
    enqueue("bob").cancel()

    assert buttons(operator, q="ada") == ["cancel"]
    assert buttons(operator, q="ada", status="pending") == ["hold", "cancel"]
    assert buttons(operator, q="bob") == ["requeue"]
    assert "cancel" not in buttons(operator, queue="default") + buttons(viewer, q="ada")


def test_it_is_offered_if_only_a_later_page_may_have_them(operator, monkeypatch):
    monkeypatch.setattr(django_admin.site.get_model_admin(Job), "list_per_page", 1)
    enqueue()
    enqueue().cancel()

    assert "cancel" in buttons(operator, q="ada")


@pytest.mark.parametrize("status", ["pending", "retrying", "blocked", "held", "running"])
def test_the_tab_of_one_status_links_to_the_whole_search(operator, status):
    response = operator.get(LIST, {"q": "ada", "queue": "default", "status": status})

    assert '<a href="?q=ada&amp;queue=default">Search in all statuses</a>' in response.text


def test_other_lists_and_viewers_get_no_such_link(operator, viewer):
    lists = [
        operator.get(LIST, {"q": "ada"}),
        operator.get(LIST, {"q": "ada", "status": "failed"}),
        operator.get(LIST, {"status": "pending"}),
        viewer.get(LIST, {"q": "ada", "status": "pending"}),
    ]

    assert [each for each in lists if "Search in all statuses" in each.text] == []
