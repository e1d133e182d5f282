"""Searching jobs by argument, key, metadata, task and error, without confirming secrets."""

import pytest

from django_pgqueue.models import Job, search
from django_pgqueue.models.finding import table
from django_pgqueue.models.finding.lists import EVERYWHERE
from django_pgqueue.models.search import Search
from tests.support.helpers import run_sql
from tests.support.jobs import build_job, make_job

TASKS = "tests.support.app.admin_tasks"
JOBS = {
    "positional": {"task_path": f"{TASKS}.send_receipt", "args": [123, "Ann@Example.com"]},
    "keyword": {"task_path": f"{TASKS}.send_receipt", "kwargs": {"order_id": 123}},
    "longer": {"task_path": f"{TASKS}.send_receipt", "args": [1234, "5123 0.123 123.5"]},
    "nested": {"task_path": f"{TASKS}.book", "args": [{"order_id": ["123", 9]}, 'say "hi"\\ Zoë']},
    "other": {"task_path": "moved.tasks.add", "args": [123, 1]},  # Its arguments are masked.
    "keyed": {"job_key": "order:77 b", "metadata": {"tenant": "acme"}},
    "failed": {"status": "failed", "last_error": "ValueError: can't parse row 41"},
    "secret": {
        "task_path": f"{TASKS}.log_in",
        "args": ["bob", "hunter2"],
        "kwargs": {"data": {"token": "t0ps3cret"}},
        "metadata": {"api_key": "sk-live"},
        "job_key": "login:hunter2",
        "lane": "limit:sk-live",
        "last_error": "Denied: hunter2 is wrong",
    },
    "sensitive": {"task_path": f"{TASKS}.charge_card", "args": [8, 4111]},
}

pytestmark = pytest.mark.django_db


@pytest.fixture
def find():
    jobs = Job.objects.bulk_create(build_job(id=900 + n, **columns) for n, columns in enumerate(JOBS.values()))
    names = {job.pk: name for job, name in zip(jobs, JOBS, strict=True)}
    return lambda text: {names[pk] for pk in Search(text).first_ids(Job.objects.all(), 100).ids}


def test_search_finds_what_the_pages_show(find):
    expected = {
        "123": {"positional", "keyword", "nested"},
        "order_id:123": {"positional", "keyword", "nested"},
        "order_id=123": {"positional", "keyword", "nested"},
        "order_id:12": set(),
        "send_receipt(order_id=123, email='ann@example.com')": {"positional"},
        "send_receipt 123": {"positional", "keyword"},
        "RECEIPT": {"positional", "keyword", "longer"},
        "add": {"other", "keyed", "failed"},
        "moved.tasks.add": {"other"},
        "moved.tasks.ad": set(),
        "ann@example": {"positional"},
        "Ann Lee <ann@example.com>": {"positional"},
        '"Lee, Ann" <ann@example.com>;': {"positional"},
        "Zoë O'Lee-Ng (Sales)<ann@example.com>": {"positional"},
        "<ann@example.com>": {"positional"},
        "Nn <nn@example.com>": set(),
        "Ann <ann@example.co>": set(),
        "Ann <ann@example>": set(),
        "charge_card <ann@example.com>": set(),
        "tenant:acme <ann@example.com>": set(),
        "'\"hi\"\\ Zoë'": {"nested"},
        "tenant:acme": {"keyed"},
        "acme": {"keyed"},
        "order:77": {"keyed"},
        "order:7": set(),
        "key:order:77 b": {"keyed"},
        "key:order:77": set(),
        "ValueError: can't parse": {"failed"},
        '"row 41"': {"failed"},
        '"41 row"': set(),
        "#901": {"keyword"},
        "901": {"keyword"},
        "#123": set(),
        "bob denied wrong": {"secret"},
        "order_id:8": {"sensitive"},
        "order_id": set(),
    }

    assert {text: find(text) for text in expected} == expected


def test_search_cannot_confirm_a_secret(find):
    guesses = [
        *("hunter2", "hunt", "password:hunter2", "bob hunter2", '"Denied: h"', '"2 is wrong"', "login:h"),
        *("login:hunter2", "key:login:hunter2", "t0ps3cret", "token:t0ps3cret", "data:t0ps3cret"),
        *("sk-live", "api_key:sk-live", "lane:limit:sk-live", "4111", "card:4111", "password:********"),
    ]

    assert [text for text in guesses if find(text)] == []


def test_any_text_is_a_valid_search(find):
    texts = ["\x00", "\ud800", "(", "[a", "\\", "%", "_%", '""', ",", "a:", ":a", "#", "#x", "key:", "lane:", "²", "()"]
    texts += ["9" * 19, "#" + "9" * 19, "9" * 5_000, "zz " * 300, "***=a", "(?i)a", "{1"]

    assert {text: found for text in texts if (found := find(text))} == {"\\": {"nested"}}


def test_unreadable_row_does_not_stop_a_search(find):
    run_sql("UPDATE django_pgqueue_job SET args = %s WHERE id = 900", [f"[123, {'9' * 5_000}]"])

    assert find("order_id:123") == {"keyword", "nested"}


def test_search_covers_the_newest_slice_until_asked_for_all(monkeypatch):
    monkeypatch.setattr(table, "SLICE_ROWS", 3)
    monkeypatch.setattr(search, "BATCH_ROWS", 2)
    ids = [make_job(args=["x1"]).pk for _ in range(7)][::-1]
    jobs, query = Job.objects.all(), Search("x1")

    assert query.first_ids(jobs, 100) == (ids[:3], True, ids[3])
    assert query.first_ids(jobs, 100, EVERYWHERE) == (ids, False, None)
    assert query.first_ids(jobs, 4, EVERYWHERE) == (ids[:4], False, None)
    assert [Search(text).first_ids(jobs, 100).ids for text in (f"#{ids[-1]}", str(ids[-1]))] == [[ids[-1]]] * 2
