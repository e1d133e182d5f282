"""``pgqueue limit``: its replies, and the places that show an override."""

import json
import re
from dataclasses import replace
from datetime import timedelta
from html import unescape

import pytest
from django.contrib.admin.models import LogEntry
from django.core.management import CommandError
from django.db import connection

from django_pgqueue import registry
from django_pgqueue.core.formatting import format_timestamp
from django_pgqueue.core.keys import UNLIMITED, Group
from django_pgqueue.db.limits import overrides
from django_pgqueue.models import Job
from django_pgqueue.monitoring.prometheus import StatsCollector
from django_pgqueue.overrides import Limits, Rate, list_overrides, override_limit, reset_limit
from django_pgqueue.problems.overrides import SHOWN_OVERRIDES
from tests.support.admin.forms import submit_form
from tests.support.admin.pages import LIST, OVERVIEW, messages_of, text_of
from tests.support.app import lane_tasks, override_tasks
from tests.support.features.limits import ONE, ORDER, RATE, TWO, run_next
from tests.support.features.monitoring import findings, problems, register_fake_worker, run_checks
from tests.support.helpers import actor, backend
from tests.support.jobs import enqueue_in, make_job

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

# As Celery's rates are stored.
TEN_A_MINUTE = Group("task:celery:push", UNLIMITED, 1, 6.0)
SEVEN_A_MINUTE = Group("task:celery:pull", UNLIMITED, 1, 8.571)


@pytest.fixture(autouse=True)
def _groups():
    for group in (TWO, ORDER, RATE, TEN_A_MINUTE, SEVEN_A_MINUTE):
        enqueue_in([group])


@pytest.mark.parametrize(
    ("arguments", "old", "new", "warning"),
    [
        (f"{TWO.name} --max-running 5", "2 running", "5 running", ""),
        (f"lane:{TWO.name} --max-running 0", "2 running", "paused", ""),
        (f"{TWO.name} --rate 1/s", "2 running", "2 running", "declares no rate"),
        (f"{ORDER.name} --max-running 0", "1 running", "paused", "already retrying"),
        (f"{RATE.name} --rate 120/h", "100 running, 3/m", "100 running, 2/m", ""),
        (f"{RATE.name} --rate 1/s", "100 running, 3/m", "100 running, 60/m", "60 jobs can start in quick succession"),
        (f"{TEN_A_MINUTE.name} --rate 30/m", "1/6s", "3/6s", ""),
        (f"{SEVEN_A_MINUTE.name} --rate 14/m", "1/8.571s", "2/8.571s", ""),
        ("limit:tenant:* --max-running 0", "as declared", "paused", "* is not a pattern"),
        ("limit:typo --max-running 1", "as declared", "1 running", "No unfinished job has this group"),
        (f"{lane_tasks.ten_at_once.module_path} --max-running 1", "10 running", "1 running", "No unfinished job"),
    ],
)
def test_the_reply_has_the_old_and_the_new_limit(pgqueue, arguments, old, new, warning):
    assert re.findall("“(.*?)”", pgqueue("limit", *arguments.split())) == [old, new]
    assert warning in pgqueue.errors and bool(warning) == bool(pgqueue.errors)
    assert re.findall("“(.*?)”", pgqueue("limit", arguments.split()[0], "--reset")) == [new, old]


def test_the_reply_as_json(pgqueue):
    [reply] = json.loads(pgqueue("limit", RATE.name, "--max-running", 5, "--rate", "1/s", "--json"))

    assert (reply["old"], reply["new"]) == ({"max_running": 100, "rate": "3/m"}, {"max_running": 5, "rate": "60/m"})
    assert (reply["group"], reply["until"], len(reply["warnings"])) == (RATE.name, None, 1)
    assert list_overrides()[0].note == ""


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (f"{ORDER.name} --max-running 1", "can only be paused"),
        (f"{ORDER.name} --rate 1/s", "can only be paused"),
        (f"{RATE.name} --rate 3", "a number and a period"),
        (f"{RATE.name} --rate 0/s", "a number and a period"),
        (f"{RATE.name} --rate 999/s", "Nearest possible: 10000/m."),
        (f"{TEN_A_MINUTE.name} --rate 15/m", "Nearest possible: 1/6s, 2/6s."),
        (f"{TEN_A_MINUTE.name} --rate 5/m", "Nearest possible: 1/6s."),
        (f"{lane_tasks.without_key.module_path} --max-running 1", "declares neither .* pause-task"),
        (f"{lane_tasks.two_at_once.module_path} --max-running 1", "groups limit:{key}"),
        (f"task:{lane_tasks.in_order.module_path} --max-running 0", "groups order:{key}"),
        ("tenant:7 --max-running 1", "starts with limit: or order:"),
        ("tenant:* --max-running 1", "is not a pattern"),
        ("limit: --max-running 1", "starts with limit: or order:"),
        ("#x --max-running 1", "starts with limit: or order:"),
        ("123 --max-running 1", "starts with limit: or order:"),
        ("override:0123 --reset", "has ended or was replaced"),
        pytest.param(f"limit:{'x' * 5_000} --max-running 1", "starts with limit: or order:", id="too long"),
        ("#0 --max-running 1", "not in a concurrency group"),
        (f"{TWO.name} --max-running -1", "max.running"),
        (f"{TWO.name} --max-running 1 --for 0", "more than 0"),
        (f"{TWO.name} --max-running 1 --reset", "only --reset"),
        (f"{TWO.name} --note why", "Specify how many"),
        (f"{TWO.name} --reset", "has no override"),
        *((flag, "Specify the group") for flag in ("--max-running 0", "--rate 1/s", "--for 1h", "--reset")),
        (f"{TWO.name} --max-running {UNLIMITED}", "max.running"),
    ],
)
def test_what_cannot_work_is_refused(pgqueue, arguments, error):
    with pytest.raises(CommandError, match=error):
        pgqueue("limit", *arguments.split())

    assert list_overrides() == []


@pytest.mark.parametrize(("number", "kind"), [(0, "paused_group"), (1, "limit_override")])
def test_an_override_is_visible_everywhere(pgqueue, admin, number, kind):
    [job_id] = enqueue_in([TWO])
    register_fake_worker()

    pgqueue("limit", TWO.name, "--max-running", number, "--for", "2h", "--note", "slow <API>", "--by", "ann")

    pages = [admin.get(url) for url in (OVERVIEW, f"{LIST}groups/", f"{LIST}{job_id}/change/")]
    texts = [pgqueue("limit"), pgqueue("show", job_id), findings()[kind].text, run_checks()[kind].message]
    for text in [*texts, *map(text_of, pages)]:
        assert re.search(rf"{TWO.name}.* by ann on .*slow .*API.* That ends on", text)
    assert all(b"<API>" not in page.content for page in pages)
    assert all(check.ok for check in run_checks().values())
    assert ("paused groups wait" in problems("all_well")[0].text) == (number == 0)
    [row] = json.loads(pgqueue("limit", "--json"))
    assert (row["group"], row["max_running"], row["rate"], row["set_by"]) == (TWO.name, number, None, "ann")
    metrics = {each.name: each.samples[0][1:3] for each in StatsCollector().collect() if each.samples}
    assert (metrics["pgqueue_limit_overrides"], metrics["pgqueue_paused_groups"]) == (({}, 1), ({}, 1 - number))


@pytest.mark.parametrize("limit", [0, 1, 3])
@pytest.mark.parametrize("has_jobs", [True, False])
def test_a_rate_without_effect_does_not_end_an_override(pgqueue, limit, has_jobs):
    override_limit(TWO.name, max_running=limit)
    if not has_jobs:
        Job.objects.all().delete()

    with pytest.raises(CommandError, match="declares no rate" if has_jobs else "No unfinished job shows"):
        pgqueue("limit", TWO.name, "--rate", "1/s")

    enqueue_in([TWO] * 4)
    assert [job.lane for job in Job.objects.claim("worker", 9)].count(TWO.name) == limit


@pytest.mark.parametrize(
    ("task", "option"),
    [
        (lane_tasks.ten_at_once, "limit_key"),
        (lane_tasks.two_at_once, "limit_key"),
        (lane_tasks.without_key, "order_key"),
    ],
)
def test_a_task_with_a_key_from_using_stands_for_that_group(task, option):
    Job.objects.all().delete()
    keyed = task.using(**{option: "tenant:7"})
    arguments = [1] * task.func.__code__.co_argcount
    paused, other = keyed.enqueue(*arguments), task.enqueue(*arguments)

    override_limit(keyed, max_running=0)
    assert [job.id for job in Job.objects.claim("worker", 9)] == [other.job_id]

    reset_limit(keyed)
    assert [job.id for job in Job.objects.claim("worker", 9)] == [paused.job_id]


@pytest.mark.parametrize("task", [override_tasks.share_a_limit, override_tasks.call_api], ids=["literal", "template"])
def test_a_task_does_not_stand_for_the_key_of_its_decorator(task):
    with pytest.raises(ValueError, match="grouped by key"):
        override_limit(task, max_running=0)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_a_task_is_overridden_in_the_database_of_its_backend(settings):
    settings.TASKS = {"default": backend(), "second": backend(DATABASE="other")}
    task = lane_tasks.ten_at_once.using(backend="second")

    override_limit(task, max_running=0)

    assert (len(list_overrides(using="other")), list_overrides()) == (1, [])
    assert reset_limit(task) and list_overrides(using="other") == []


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_a_job_names_its_group_in_the_given_database():
    _, job = (make_job("blocked", using="other", lane=name, lane_limit=2) for name in ("limit:a", "limit:b"))

    change = override_limit(f" #{job.pk}", max_running=0, using="other")

    assert (change.group, change.old, list_overrides()) == ("limit:b", Limits(2), [])
    assert reset_limit("limit:b", using="other").new == Limits(2)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_the_command_changes_the_database_of_its_backend(pgqueue, settings):
    settings.TASKS = {"default": backend(), "second": backend(DATABASE="other")}

    pgqueue("limit", "limit:acme", "--max-running", 0, "--backend", "second")
    assert (len(list_overrides(using="other")), list_overrides()) == (1, [])
    with pytest.raises(CommandError, match="Did you mean 'limit:acme'"):
        pgqueue("limit", "limit:acne", "--reset", "--backend", "second")
    pgqueue("limit", "limit:acme", "--reset", "--backend", "second")

    assert list_overrides(using="other") == []


def test_a_task_with_only_a_rate_has_its_limits_even_without_jobs(monkeypatch):
    task = replace(lane_tasks.without_key, rate_limit="6/m")
    monkeypatch.setattr(registry, "find", lambda path: task)

    changes = [override_limit(task.module_path, rate=rate) for rate in ("120/h", "3/m")]

    assert [(str(each.old), str(each.new)) for each in changes] == [("6/m", "2/m"), ("2/m", "3/m")]


@pytest.mark.parametrize(("group", "limit", "message"), [(7, 1, "A group is a name"), (TWO.name, -1, "max_running")])
def test_the_function_refuses_what_a_command_cannot_pass(group, limit, message):
    with pytest.raises((TypeError, ValueError), match=message):
        override_limit(group, max_running=limit)


def test_the_form_describes_the_override_and_the_history_names_the_group(admin):
    override_limit(TWO.name, max_running=1, by="ann")
    assert "by ann" in text_of(admin.get(f"{LIST}groups/override/", {"group": TWO.name}))

    admin.post(f"{LIST}groups/reset/", {"group": TWO.name})

    assert TWO.name in LogEntry.objects.get().object_repr
    assert "has ended" in text_of(admin.post(f"{LIST}groups/reset/", {"group": "override:0123"}, follow=True))


@pytest.mark.parametrize("page", ["override", "reset"])
def test_the_admin_also_requires_the_permission_to_view_jobs(make_staff, page):
    response = make_staff("pause_queue").post(f"{LIST}groups/{page}/", {"group": TWO.name, "max_running": 0})

    assert (response.status_code, list_overrides()) == (403, [])


def test_a_rate_alone_can_replace_a_rate_or_come_with_a_limit():
    for limits in ({"rate": "1/s"}, {"rate": "2/s"}, {"max_running": 1}, {"max_running": 2, "rate": "3/s"}):
        change = override_limit("limit:unknown", **limits)

    assert change.new == Limits(2, Rate(3, 1)) and "only if the jobs declare one" in change.warnings[-1]


@pytest.mark.parametrize("earlier", [{"max_running": 0}, {"max_running": 9, "duration": "1h"}])
def test_a_pause_or_a_timed_override_is_replaced_without_a_warning(earlier):
    register_fake_worker()
    override_limit(TWO.name, **earlier)

    assert override_limit(TWO.name, max_running=1, duration="1h").warnings == []


def test_the_page_of_groups_says_what_it_leaves_out(admin, monkeypatch):
    monkeypatch.setattr("django_pgqueue.admin.job_pages.overrides.SHOWN_OVERRIDES", 1)

    for group, has_more in ((TWO, False), (RATE, True)):
        override_limit(group.name, max_running=1)
        context = admin.get(f"{LIST}groups/").context

        assert context["has_more_overrides"] == has_more
    assert admin.get(f"{LIST}groups/reset/").url == f"{LIST}groups/"


def test_the_reply_names_the_end_of_a_timed_override(pgqueue, admin):
    def end():
        return f"That ends on {format_timestamp(list_overrides()[0].until)}."

    reply = pgqueue("limit", TWO.name, "--max-running", 1, "--for", "2h")
    assert end() in reply
    page = admin.post(f"{LIST}groups/override/", {"group": TWO.name, "max_running": 0, "duration": "3d"}, follow=True)
    assert end() in messages_of(page)[0][1]
    change = override_limit(TWO.name, max_running=1)
    assert change.until is None and "ends" not in str(change)


@pytest.mark.parametrize("button", ["Pause…", None])
def test_the_form_keeps_what_its_link_does_not_change(admin, button):
    Job.objects.exclude(lane=RATE.name).delete()
    enqueue_in([RATE])
    until = override_limit(RATE.name, max_running=1, rate="2/m", duration="2h", note="slow").until
    url = f"{LIST}groups/override/?group={RATE.name}"
    if button:
        url = unescape(re.search(rf'href="([^"]*)">{button}', text_of(admin.get(f"{LIST}groups/")))[1])

    submit_form(admin.get(url))

    [override] = list_overrides()
    assert override.limits == Limits(0 if button else 1, Rate(2, 60))
    if button:  # A pause is a new decision.
        assert (override.until, override.note) == (None, "")
    else:
        assert abs(override.until - until) < timedelta(minutes=10) and override.note == "slow"
    assert (override.set_by, LogEntry.objects.count()) == ("admin", 1)


def test_the_admin_overrides_and_resets_a_key_that_ends_with_a_space(admin):
    def post(page, **values):
        response = admin.post(f"{LIST}groups/{page}/", {"group": "limit:acme ", **values}, follow=True)
        return [level for level, _ in messages_of(response)], [each.group for each in list_overrides()]

    assert post("override", max_running=0) == (["success", "warning"], ["limit:acme "])
    assert [post("reset"), post("reset")] == [(["success"], []), (["warning"], [])]


@pytest.mark.parametrize(("count", "collapsed"), [(3, 0), (4, 1), (6, 3)])
def test_the_admin_collapses_all_but_the_first_overrides(admin, count, collapsed):
    for number in range(count):
        override_limit(f"limit:{number}", max_running=number)

    shown, _, rest = text_of(admin.get(f"{LIST}groups/")).partition('<details class="pgqueue-more-overrides">')

    assert re.findall("was paused|was set to", shown) == ["was paused", "was set to", "was set to"]
    assert rest.partition("</details>")[0].count("was set to") == collapsed
    assert (f"{collapsed} more pause" in rest) == bool(collapsed)


@pytest.mark.parametrize(("by", "name"), [("ann", "ann"), ("", "the project's code")])
def test_a_notice_says_who_has_set_the_override(by, name):
    override_limit(TWO.name, max_running=0, by=by)

    [notice] = problems("paused_group")

    assert f"was paused by {name} on " in notice.text


@pytest.mark.parametrize(("max_running", "duration", "is_lost"), [(0, None, True), (1, "1h", True), (1, None, False)])
@pytest.mark.parametrize("earlier_duration", [None, "8h"])
def test_the_reply_says_that_a_longer_limit_will_not_return(max_running, duration, is_lost, earlier_duration):
    override_limit(TWO.name, max_running=9, duration=earlier_duration)

    change = override_limit(TWO.name, max_running=max_running, duration=duration)

    assert any("“9 running”, won't return" in warning for warning in change.warnings) == is_lost


@pytest.mark.parametrize(("duration", "warnings"), [("7h", 1), ("9h", 0)])
def test_only_a_shorter_override_warns_of_a_timed_one(duration, warnings):
    override_limit(TWO.name, max_running=9, duration="8h")

    change = override_limit(TWO.name, max_running=1, duration=duration)

    assert sum("won't return" in warning for warning in change.warnings) == warnings


def test_a_key_that_ends_with_a_space_links_to_its_jobs(admin):
    ids = enqueue_in([Group("limit:acme ", 1)] * 2)

    query = admin.get(f"{LIST}groups/").context["groups"][0].query

    assert sorted(job.pk for job in admin.get(f"{LIST}?{query}").context["cl"].result_list) == ids


@pytest.mark.parametrize(("group", "is_ignored"), [(ONE, True), (ONE._replace(rate=5, seconds=1), True), (RATE, False)])
def test_a_rate_that_the_jobs_cannot_have_is_a_problem(group, is_ignored):
    override_limit(group.name, rate="1/m")

    enqueue_in([group])

    assert bool(problems("ignored_override")) == is_ignored


@pytest.mark.parametrize("job_is", ["waiting", "done", "enqueued later"])
def test_a_secret_key_stays_masked_and_can_be_reset(pgqueue, admin, job_is):
    Job.objects.all().delete()
    enqueue_in([Group("limit:another", 1)], priority=-1)
    if job_is != "enqueued later":
        override_tasks.call_api.enqueue(api_key="hunter2hunter2")
    if job_is == "done":
        run_next()
        make_job("done")
    override_limit("limit:hunter2hunter2", max_running=0)
    if job_is == "enqueued later":
        override_tasks.call_api.enqueue(api_key="hunter2hunter2")
    else:
        Job.objects.all().delete()

    assert "hunter2" not in f"{pgqueue('limit', '--json')}{findings()}{admin.get(f'{LIST}groups/').content}"
    assert f"Refer to it as {list_overrides()[0].reference}." in pgqueue("limit")
    assert "hunter2" not in pgqueue("limit", list_overrides()[0].reference, "--reset")
    assert list_overrides() == []


@pytest.mark.parametrize(
    ("group", "values", "needs_start_job"),
    [
        (TWO.name, {"max_running": 0}, False),
        (TWO.name, {"max_running": 2}, False),
        (TWO.name, {"max_running": 3}, True),
        (RATE.name, {"rate": "3/m"}, False),
        (RATE.name, {"rate": "4/m", "max_running": 1}, True),
        (TEN_A_MINUTE.name, {"max_running": 500}, False),
        ("limit:unknown", {"max_running": 0}, False),
        ("limit:unknown", {"max_running": 1}, True),
    ],
)
def test_in_the_admin_exceeding_the_declared_limit_needs_a_permission(make_staff, group, values, needs_start_job):
    def post(*permissions):
        client = make_staff("view_job", "pause_queue", *permissions)
        return client.post(f"{LIST}groups/override/", {"group": group, **values}, follow=True)

    assert ("permission start_job" in text_of(post())) == needs_start_job == (not list_overrides())
    assert "and is now" in messages_of(post("start_job"))[0][1] and list_overrides()


@pytest.mark.system
def test_the_admin_does_not_wait_for_a_transaction_that_changes_the_same_limit(admin):
    with actor() as other, other.transaction():
        overrides.store(other, TWO.name, 1, None, None, {})

        response = admin.post(f"{LIST}groups/override/", {"group": TWO.name, "max_running": 0})

    assert "Another transaction is changing this limit" in text_of(response)
    assert [each.limits.max_running for each in list_overrides()] == [1]


def test_an_override_can_be_reset_after_a_deploy_has_removed_the_limit(pgqueue):
    path = lane_tasks.without_key.module_path
    overrides.store(connection, f"task:{path}", 0, None, None, {})

    pgqueue("limit", path, "--reset")

    assert list_overrides() == []


def test_many_overrides_are_counted_and_hide_no_pause():
    override_limit(TWO.name, max_running=0)
    for number in range(SHOWN_OVERRIDES + 2):
        override_limit(f"limit:{number}", max_running=1)

    assert len(problems("paused_group")) == 1
    assert problems("limit_override")[-1].text.endswith("have an override: 3.")
