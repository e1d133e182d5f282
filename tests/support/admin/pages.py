"""Helpers for admin tests: lock the rows of jobs, run actions, and parse pages."""

import re
from contextlib import contextmanager
from html import unescape

from django.contrib.admin.models import LogEntry
from django.db import OperationalError, connection

from tests.support.helpers import second_connection

OVERVIEW = "/admin/django_pgqueue/"
LIST = "/admin/django_pgqueue/job/"


@contextmanager
def locked_elsewhere(*jobs):
    """Lock the rows of *jobs* from another connection."""
    with second_connection() as other, other.cursor() as cursor:
        cursor.execute("BEGIN")
        cursor.execute("SELECT id FROM django_pgqueue_job WHERE id = ANY(%s) FOR UPDATE", [[job.pk for job in jobs]])
        yield


@contextmanager
def lock_timeout(seconds):
    """Fail on an unexpected lock wait instead of hanging until the test times out."""
    with connection.cursor() as cursor:
        cursor.execute(f"SET lock_timeout = '{seconds}s'")
        yield
        cursor.execute("RESET lock_timeout")


@contextmanager
def no_lock_wait():
    """Fail if a statement waits for a lock. The test holds its locks throughout, so every wait ends in a timeout."""
    timed_out = []

    def watch(execute, statement, *arguments):
        try:
            return execute(statement, *arguments)
        except OperationalError as error:
            if "timeout" in str(error):
                timed_out.append(statement)
            raise

    with lock_timeout(seconds=10), connection.execute_wrapper(watch):
        yield
    assert timed_out == []


def lock_modes():
    """The kinds of locks that this transaction holds on our tables; row locks need more than AccessShareLock."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT DISTINCT mode FROM pg_locks JOIN pg_class ON pg_class.oid = relation "
            "WHERE pid = pg_backend_pid() AND relname IN ('django_pgqueue_job', 'django_pgqueue_jobattempt')"
        )
        return {mode for (mode,) in cursor.fetchall()}


def requeue_selected(client, *jobs, **options):
    return run_action(client, "requeue", *jobs, **options)


def run_action(client, action, *jobs, query="", select_across="0", **data):
    """Run a change list action on *jobs*. Pass confirmed="yes" to submit the confirmation page."""
    data = {"action": action, "_selected_action": [job.pk for job in jobs], "select_across": select_across} | data
    if "confirmed" not in data:
        data["index"] = 0
    return client.post(LIST + query, data, follow=True)


def run_page_action(client, action, job, *, filters=""):
    """Click the button of an action on the page of *job*."""
    return client.post(f"{LIST}{job.pk}/{action}/{filters}", follow=True)


def page_actions(client, job):
    """The names of the actions that the page of *job* offers."""
    page = text_of(client.get(page_of(job)))
    return set(re.findall(rf'(?:formaction|href)="{LIST}{job.pk}/(\w+)/', page)) - {"history", "stack"}


def actions_of(client):
    """The labels of the actions that the change list offers, by name."""
    form = client.get(LIST).context["action_form"]
    return {name: str(label) for name, label in form.fields["action"].choices if name} if form else {}


def page_of(job):
    return f"{LIST}{job.pk}/change/"


def text_of(response):
    assert response.status_code == 200
    return response.content.decode()


def sql_of(query):
    return query["sql"]


def messages_of(response):
    return [(message.level_tag, str(message)) for message in response.context["messages"]]


def history():
    entries = LogEntry.objects.order_by("pk")
    return [
        (int(entry.object_id), entry.object_repr, entry.user_id, entry.action_flag, entry.change_message)
        for entry in entries
    ]


def shown_ids(response):
    return [job.pk for job in response.context["cl"].result_list]


def filter_choices(response):
    changelist = response.context["cl"]
    return {
        spec.parameter_name: [str(choice["display"]) for choice in spec.choices(changelist)]
        for spec in changelist.filter_specs
    }


def cells_of(page):
    return {without_tags(cell) for cell in re.findall(r"<td.*?</td>", page, re.DOTALL)}


def rows_of(page, table_class):
    """The texts of the cells of one table, row by row."""
    [table] = re.findall(rf'<table class="{table_class}[ "].*?</table>', page, re.DOTALL)
    return [
        [without_tags(cell) for cell in re.findall(r"<t[hd].*?</t[hd]>", row, re.DOTALL)]
        for row in re.findall(r"<tr.*?</tr>", table, re.DOTALL)
    ]


def facts_of(page, name):
    """The labels and values of one section of a job's page."""
    section = "".join(re.findall(rf'<section class="pgqueue-section pgqueue-{name}">.*?</section>', page, re.DOTALL))
    pairs = re.findall(r"<dt>(.*?)</dt>\s*<dd>(.*?)</dd>", section, re.DOTALL)
    return {unescape(label): unescape(without_tags(value)) for label, value in pairs}


def without_tags(markup):
    return " ".join(re.sub(r"<[^>]*>", " ", markup.replace("<wbr>", "")).split())


def numbers_of(page):
    [numbers] = re.findall(r'<dl class="pgqueue-numbers">.*?</dl>', page, re.S)
    return [without_tags(each) for each in re.findall(r"<div.*?</div>", numbers, re.S)]


def task_rows(page):
    """The rows of the Tasks page by task name, each keyed by the labels of its values."""
    [body] = re.findall(r'pgqueue-tasks".*?<tbody(.*?)</tbody>', page, re.S)
    rows = {}
    for row in re.findall(r"<tr.*?</tr>", body, re.S):
        task, *_, trend = map(without_tags, re.findall(r"<t[hd].*?</t[hd]>", row, re.S))
        found = re.findall(r'class="pgqueue-[^>]* title="(.*?)">(.*?)</(?:div|small)>', row)
        numbers = {label: without_tags(text) for label, text in found}
        rows[task.split()[0]] = {"Task": task, **numbers, "Trend": trend}
    return rows
