"""The name of an overridden group is masked even while no job shows that it has a secret."""

import pytest
from django.contrib.admin.models import LogEntry
from django.views.decorators.debug import sensitive_variables

from django_pgqueue import task
from django_pgqueue.core.masking import MASK
from django_pgqueue.models import Job, group_secrets
from django_pgqueue.overrides import list_overrides, override_limit, reset_limit
from tests.support.admin.pages import LIST, OVERVIEW, text_of
from tests.support.app import admin_tasks, override_tasks
from tests.support.helpers import run_sql
from tests.support.jobs import make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]

KEY = "sk-live-7f3a9c1e5b8d2046"


def call(tenant, api_key): ...


def plain(tenant): ...


@sensitive_variables("card")
def pay(card): ...


CRM = task(max_running=1, limit_key="crm:{api_key}")(call)
TENANT = task(max_running=1, limit_key="tenant:{tenant}")(call)
COMPUTED = task(max_running=1, limit_key=lambda tenant, api_key: api_key)(call)


@pytest.fixture
def declare(monkeypatch):
    """Return a function that makes these tasks the project's only ones with groups."""
    return lambda *tasks: monkeypatch.setattr(group_secrets, "_tasks_with_groups", lambda paths: tasks)


def labels():
    return [each.group for each in list_overrides()]


@pytest.mark.parametrize(
    ("tasks", "name", "label"),
    [
        ([CRM, TENANT], f"limit:crm:{KEY}", f"limit:crm:{MASK}"),
        ([CRM, TENANT], "limit:tenant:4711", "limit:tenant:4711"),
        ([CRM], "limit:mistyped:4711", "limit:mistyped:4711"),
        ([CRM], "order:crm:4711", "order:crm:4711"),
        ([COMPUTED, TENANT], f"limit:{KEY}", f"limit:{MASK}"),
        ([COMPUTED, TENANT], "limit:tenant:4711", "limit:tenant:4711"),
        ([COMPUTED, task(max_running=1, limit_key="shared")(plain)], "limit:shared", "limit:shared"),
        ([task(max_running=1, limit_key=lambda tenant: tenant)(plain)], "limit:acme", "limit:acme"),
        ([task(max_running=1)(call)], f"limit:{KEY}", f"limit:{MASK}"),  # for using()
        ([CRM, task(max_running=1, limit_key="crm:{tenant}")(plain)], f"limit:crm:{KEY}", f"limit:crm:{MASK}"),
        ([task(order_key="{{card}}:{card}:x")(pay)], "order:{card}:4111:x", f"order:{{card}}:{MASK}"),
    ],
)
def test_the_declared_keys_tell_what_to_mask(declare, tasks, name, label):
    declare(*tasks)

    change = override_limit(name, max_running=0)

    assert [change.group] == labels() == [label]
    assert reset_limit(list_overrides()[0].reference).group == label
    assert labels() == []


def test_no_page_log_or_note_has_the_key(admin, monkeypatch):
    paths = frozenset({override_tasks.call_api.module_path, override_tasks.urgent.module_path, "removed.task"})
    monkeypatch.setattr(group_secrets, "task_paths", lambda: paths)

    admin.post(f"{LIST}groups/override/", {"group": f"limit:{KEY}", "max_running": 0, "note": f"slow {KEY}"})

    texts = [text_of(admin.get(url)) for url in (OVERVIEW, f"{LIST}groups/", "/admin/")]
    assert KEY not in f"{texts} {list(LogEntry.objects.values())}"
    assert f"slow {MASK}" in texts[1]


def test_an_override_of_an_earlier_release_is_masked(declare):
    declare()
    override_limit(f"limit:crm:{KEY}", max_running=0)
    run_sql("UPDATE django_pgqueue_lanecall SET override = override - 'is_checked'")

    declare(CRM)

    assert labels() == [f"limit:crm:{MASK}"]


def test_a_job_shows_that_a_name_has_no_secret(declare):
    declare(COMPUTED)
    override_limit("limit:acme", max_running=0)
    override_limit("limit:acme", max_running=1)

    make_job(lane="limit:acme", lane_limit=1)
    assert labels() == ["limit:acme"]

    override_limit("limit:acme", max_running=0)
    Job.objects.all().delete()
    assert labels() == ["limit:acme"]


def test_what_a_job_has_masked_stays_masked_when_the_override_is_replaced(declare):
    declare()
    make_job(task_path=admin_tasks.log_in.module_path, args=["ann", KEY], lane=f"limit:{KEY}", lane_limit=1)
    override_limit(f"limit:{KEY}", max_running=0)
    Job.objects.all().delete()

    override_limit(f"limit:{KEY}", max_running=1)

    assert labels() == [f"limit:{MASK}"]
