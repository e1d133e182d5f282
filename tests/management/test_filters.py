"""Every filter with every subcommand that takes it. A new one joins by itself, or fails until it is listed."""

import json
from argparse import ArgumentParser

import pytest

from django_pgqueue.management.subcommands import filters, listing
from django_pgqueue.management.subcommands.actions import JOB_ACTIONS
from django_pgqueue.models import Job
from django_pgqueue.models.finding import table
from tests.support.app.tasks import add
from tests.support.database.rows import HOUR, from_now
from tests.support.helpers import second_connection, sql
from tests.support.jobs import make_attempt, make_job
from tests.support.repository.commands import subcommand_parsers

pytestmark = pytest.mark.django_db

REQUIRED = {
    "edit": "--set b=5",
    "edit-waiting": "--set b=5",
    "list": "--json",
    "move": "--to-priority 5",
    "prune": "--older-than 0",
    "reschedule": "--to 2h",
}
STATUSES = {"list": ["done", "failed"], "prune": ["done", "failed"]}
STATUSES |= {name: action.from_statuses for name, action in JOB_ACTIONS.items()}
# The value that the matching job has, and how the other job or its last attempt differs.
FILTERS = {
    "--status": (None, {}, {}),
    "--queue": ("default", {"queue_name": "email"}, {}),
    "--task": (add.module_path, {"task_path": "tests.support.app.tasks.nothing"}, {}),
    "--search": ("a:1", {"args": [3, 2]}, {}),
    "--error": ("OSError", {}, {"error_class": "builtins.KeyError"}),
    "--fingerprint": ("f", {}, {"fingerprint": "g"}),
}


def combinations():
    filters.add_filters(alone := ArgumentParser(add_help=False))
    flags = alone._option_string_actions.keys()
    parsers = subcommand_parsers()
    return [(name, flag) for name in parsers if flags <= parsers[name]._option_string_actions.keys() for flag in flags]


@pytest.mark.parametrize(("name", "flag"), combinations())
def test_a_subcommand_selects_only_the_jobs_that_match(pgqueue, name, flag):
    def selected_by(value):
        before = list(Job.objects.values())
        output = pgqueue(name, flag, value, *REQUIRED.get(name, "").split())
        if name == "list":
            return [row["id"] for row in json.loads(output)]
        return [row["id"] for row in before if row not in Job.objects.values()]

    status, other_status, *_ = *STATUSES[name], "cancelled"
    value, job_differences, attempt_differences = FILTERS[flag]
    columns = {"status": status, "args": [1, 2], "available_at": from_now(HOUR)}
    make_attempt(matching := make_job(**columns))
    if flag == "--status":
        assert selected_by(other_status) == []
        value, job_differences = status, {"status": other_status}
    make_attempt(make_job(**columns | job_differences), **attempt_differences)

    assert selected_by(value) == [matching.pk]


@pytest.mark.parametrize(
    ("flag", "column", "values"),
    [
        ("--status", "status", ["pending", "held", "running"]),
        ("--queue", "queue_name", ["default", "email", "slow"]),
        ("--task", "task_path", [add.module_path, "removed.task", "other.task"]),
    ],
)
def test_a_job_has_to_match_one_of_several_values(pgqueue, flag, column, values):
    first, second, _ = (make_job(**{column: value}).pk for value in values)

    for words in ([flag, values[0], flag, values[1]], [flag, f"{values[0]}, {values[1]}"]):
        assert json.loads(pgqueue("cancel", *words, "--dry-run", "--json"))["changed"] == 2
        assert [row["id"] for row in json.loads(pgqueue("list", *words, "--json"))] == [second, first]


def test_a_search_reaches_jobs_of_any_age(pgqueue, monkeypatch):
    monkeypatch.setattr(table, "SLICE_ROWS", 2)
    for number in range(12):
        make_job(args=[number % 3, 9])

    assert pgqueue("hold", "--search", "a:0") == "4 held\n"


def test_a_pattern_in_place_of_a_queue_is_explained(pgqueue):
    make_job(queue_name="email")

    assert pgqueue("hold", "--queue", "em*").startswith("No jobs were held")
    assert "pattern" in pgqueue.errors.lower()


@pytest.mark.parametrize("status", ["done", "failed"])
def test_a_queue_with_only_old_jobs_is_not_called_unknown(pgqueue, monkeypatch, status):
    monkeypatch.setattr(filters, "RECENT_JOBS", 1)
    make_job(status, queue_name="reports", task_path="shop.nightly")
    make_job("done", queue_name="tenant")
    make_job("done")

    for words, is_unknown in ("hold --queue reports", False), ("list --queue tenant", False), ("list --queue x", True):
        pgqueue(*words.split())
        assert ("Unknown queue" in pgqueue.errors) == is_unknown, words


@pytest.mark.parametrize("status", ["done", "failed"])
@pytest.mark.parametrize("newer", [{"pk": 10**15}, {"backend": "other"}], ids=["after pruning", "of another backend"])
def test_a_removed_task_is_found_by_its_name_far_behind_newer_jobs(pgqueue, monkeypatch, status, newer):
    monkeypatch.setattr(filters, "RECENT_JOBS", 2)
    for _ in range(2):
        make_job("done")
    job = make_job(status, task_path="shop.tasks.removed")
    for _ in range(20 if "backend" in newer else 1):
        make_job("done", **newer)

    assert pgqueue("list", "--task", "removed").split()[0] == str(job.pk)


@pytest.mark.django_db(transaction=True)
def test_a_list_shows_the_jobs_that_were_in_its_status_when_it_began(pgqueue, monkeypatch):
    job, find = make_job(), listing.newest_ids

    def find_then_change(*arguments):
        ids = find(*arguments)
        with second_connection() as other:
            sql(other, "UPDATE django_pgqueue_job SET status = 'held'")
        return ids

    monkeypatch.setattr(listing, "newest_ids", find_then_change)

    assert pgqueue("list", "--status", "pending").split()[:2] == [str(job.pk), "pending"]
