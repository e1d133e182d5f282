"""A retry costs the same however many attempts came before it."""

import copy
import json
import pickle

import pytest
from django.db import connection

from django_pgqueue import Retry
from django_pgqueue.core.outcomes import ErrorRecord, Retried, Succeeded
from django_pgqueue.db import claim as claiming
from django_pgqueue.db.base import PLANNER_SETTINGS_SQL
from django_pgqueue.execution import attempt, results
from django_pgqueue.execution.earlier_attempts import PartialList
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import option_tasks as tasks
from tests.support.helpers import claim_one, run_sql

WORKERS = [f"worker {number}" for number in range(30)]


def fail_often(task):
    result = task.using(max_attempts=100).enqueue()
    for worker in WORKERS:
        Job.objects.settle([Retried(claim_one(worker).claim, 0, ErrorRecord.plain(ValueError, worker))])
    return result


@pytest.mark.django_db
def test_a_claim_reads_only_the_latest_attempts():
    fail_often(tasks.step)
    job = claim_one()
    run_sql(PLANNER_SETTINGS_SQL)
    count = "SELECT pg_stat_get_xact_tuples_returned('pgqueue_attempt_claim'::regclass)"
    [(before,)] = run_sql(count)

    earlier = claiming.earlier_attempts(connection, [job], 3)[job.id]
    result = results.from_claim(job, tasks.step, earlier, "default")

    assert (result.attempts, len(result.errors), result.worker_ids[-2]) == (31, 30, "worker 29")
    assert [error.exception_class for error in result.errors[-3:]] == [ValueError] * 3
    assert run_sql(count) == [(before + 3,)]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("task", [tasks.call_back, tasks.acall_back], ids=["sync", "async"])
def test_older_attempts_load_on_access(task, monkeypatch):
    def read(context):
        return [context.task_result.worker_ids, len([*context.task_result.errors])]

    monkeypatch.setattr(tasks, "calls", [read])
    fail_often(task)
    job = claim_one("last")

    outcome = attempt.run(job, None, claiming.earlier_attempts(connection, [job], 3)[job.id]).outcome

    assert isinstance(outcome, Succeeded)
    assert json.loads(outcome.result) == [[*WORKERS, "last"], 30]


@pytest.mark.parametrize(
    "use",
    [
        len, list, repr, sorted, json.dumps, copy.deepcopy, "".join,
        lambda items: pickle.loads(pickle.dumps(items)),
        lambda items: (items == [*"abcd"], items != [*"cd"]),
        lambda items: [*"abcd"].__eq__(items[:]),
        lambda items: ["x"] + items,  # noqa: RUF005
        lambda items: [*reversed(items)],
        lambda items: "a" in items,
        lambda items: (items[-1], items[-2:], items[-3], items[0]),
        lambda items: items[-1::-1],
        lambda items: (items.append("e"), items.pop(0), items),
    ],
)  # fmt: skip
def test_a_partial_list_behaves_like_the_whole_list(use):
    assert use(PartialList("cd", 2, lambda: ["a", "b"])) == use([*"abcd"])


@pytest.mark.django_db
def test_the_context_knows_the_last_attempt(monkeypatch):
    def fail(context):
        seen.append((context.max_attempts, context.is_last_attempt))
        raise Retry(0)

    seen = []
    monkeypatch.setattr(tasks, "calls", [fail])
    tasks.call_back.using(max_attempts=2).enqueue()
    run_jobs()
    tasks.call_back.using(backend="immediate").enqueue()

    assert seen == [(2, False), (2, True), (1, True)]
