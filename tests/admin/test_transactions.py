"""With ATOMIC_REQUESTS, this app's actions commit by themselves, and a project's keep their transaction."""

from functools import wraps

import pytest
from django.contrib.admin import AdminSite, ModelAdmin
from django.db import connections, transaction
from django.urls import path

from django_pgqueue.admin import JobAdmin, register_all
from django_pgqueue.admin.transactions import is_own_action
from django_pgqueue.models import Job
from tests.support.admin.pages import LIST
from tests.support.jobs import make_job

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def export(model_admin, request, queryset):
    model_admin.message_user(request, "Exported.")


def overriding(name):
    @wraps(getattr(JobAdmin, name))
    def method(*args, **kwargs):
        return getattr(JobAdmin, name)(*args, **kwargs)

    return method


@pytest.mark.parametrize(
    ("attributes", "page", "action", "is_atomic"),
    [
        ({}, "", "cancel", False),
        ({}, "{}/cancel/", "", False),
        ({}, "tasks/resume/", "", False),
        ({"actions": ["cancel", export]}, "", "cancel", False),
        ({"actions": ["cancel", export]}, "", "export", True),
        ({"actions": [overriding("cancel")]}, "", "cancel", True),
        ({"cancel": overriding("cancel")}, "", "cancel", True),
        ({"cancel": overriding("cancel")}, "{}/cancel/", "", True),
        ({"cancel": overriding("cancel")}, "", "hold", False),
        ({"action_view": overriding("action_view")}, "{}/cancel/", "", True),
        ({"response_action": overriding("response_action")}, "", "cancel", True),
        ({"changelist_view": overriding("changelist_view")}, "", "cancel", True),
        ({"changelist_view": transaction.non_atomic_requests(overriding("changelist_view"))}, "", "cancel", False),
    ],
)
def test_only_our_own_actions_leave_the_transaction(admin, settings, monkeypatch, attributes, page, action, is_atomic):
    def message_user(*args):
        seen.append({alias: connections[alias].in_atomic_block for alias in connections})

    seen, site, job = [], AdminSite(), make_job()
    site.register(
        Job, type("Custom", (JobAdmin,), {**attributes, "message_user": message_user, "__module__": __name__})
    )
    register_all(site, base=type("Theme", (ModelAdmin,), {}))
    settings.ROOT_URLCONF = (path("admin/", site.urls),)
    for alias in connections:
        monkeypatch.setitem(connections.settings[alias], "ATOMIC_REQUESTS", True)

    admin.post(LIST + page.format(job.pk), {"action": action, "_selected_action": job.pk})

    assert seen == [{"default": is_atomic, "other": True}]


def test_reading_a_page_and_saving_an_editable_list_keep_the_transaction(rf, admin_user):
    def is_exempt(request, *methods):
        request.user = admin_user
        return is_own_action(JobAdmin(Job, AdminSite()), request, methods)

    assert is_exempt(rf.post(LIST, {"action": "cancel"}), "changelist_view")
    assert not is_exempt(rf.post(LIST, {"action": "cancel", "_save": ""}), "changelist_view")
    assert not is_exempt(rf.get(f"{LIST}tasks/"))
