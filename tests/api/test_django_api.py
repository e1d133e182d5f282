"""Django's own Tasks API means the same as ours."""

import copy
import inspect
import pickle
import warnings
from dataclasses import fields
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.tasks import task as django_task
from django.tasks.base import Task as DjangoTask

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.tasks import InvalidTaskOption
from django_pgqueue.testing import run_jobs
from tests.support.app import keyed_tasks

pytestmark = pytest.mark.django_db


def by_account(account_id):
    return f"account:{account_id}"


@task
def flag_account(account_id):
    pass


OPTIONS = [
    {"job_key": "receipt:{account_id}", "if_exists": "debounce", "delay": "5s", "max_delay": 60},
    {"job_key": "{{literal}}", "priority": "5", "queue_name": "email", "takes_context": False, "backend": "default"},
    {"order_key": by_account, "on_failure": "wait", "atomic": "true"},
    {"limit_key": "tenant:{account_id}", "max_running": "2", "rate_limit": "10/s"},
    {"max_attempts": "3", "backoff": "1m", "timeout": "90s", "expires": "1h", "release_connections": False},
    {"share_threads": False},
    {"cancel_on": KeyError, "fail_on": [ValueError]},
    {"on_dead_letter": flag_account},
]


@pytest.mark.parametrize("options", OPTIONS, ids=lambda options: next(iter(options)))
def test_each_option_means_the_same_on_djangos_decorator(options):
    ours, djangos = task(by_account, **options), django_task(by_account, **options)

    different = {each.name for each in fields(ours) if getattr(ours, each.name) != getattr(djangos, each.name)}

    assert different == {"keeps_types"}  # Django's tasks take only JSON


def test_those_cases_cover_every_option():
    assert {name for options in OPTIONS for name in options} == {*inspect.signature(task).parameters} - {"function"}


def test_a_template_with_an_unknown_name_is_refused_on_djangos_decorator():
    with pytest.raises(InvalidTaskOption, match="by_account: job_key names 'order_id'"):
        django_task(by_account, job_key="{order_id}")


@pytest.mark.parametrize("key", ["n:{n}", "{n:05}", "{n!r}"])
@pytest.mark.parametrize("option", ["job_key", "order_key"])
def test_a_literal_key_that_names_a_parameter_gets_a_warning_and_stays_literal(option, key):
    with pytest.warns(RuntimeWarning, match="is a literal key") as caught:
        changed = keyed_tasks.unique.using(**{option: key})

    assert getattr(changed.using(priority=1), option) == key
    assert caught[0].filename == __file__


@pytest.mark.parametrize("key", ['{"n": 1}', "{other}", "{", "n"])
def test_other_braces_in_a_literal_key_get_no_warning(key):
    with warnings.catch_warnings(action="error"):
        keyed_tasks.unique.using(job_key=key).enqueue(1)

    assert Job.objects.get().job_key == key


@pytest.mark.parametrize("decorated", [keyed_tasks.unique, keyed_tasks.ordered], ids=["template", "lambdas"])
def test_tasks_with_computed_keys_and_their_results_can_be_pickled(decorated):
    changed = decorated.using(priority=5, metadata={"by": "ada"}, depends_on=decorated.enqueue(1))
    result = changed.enqueue(2)
    run_jobs()
    result.refresh()

    for value in (decorated, changed, result):
        assert pickle.loads(pickle.dumps(value)) == copy.deepcopy(value) == value
    assert pickle.loads(pickle.dumps(result)).return_value == 2


@pytest.mark.parametrize("backend", ["default", "immediate", "dummy"])
def test_a_tool_that_wraps_djangos_enqueue_sees_each_call_once(backend):
    with mock.patch.object(DjangoTask, "enqueue", autospec=True, side_effect=DjangoTask.enqueue) as wrapper:
        result = keyed_tasks.unique.using(backend=backend).enqueue(n=1)

    assert (wrapper.call_count, wrapper.call_args.kwargs, result.kwargs) == (1, {"n": 1}, {"n": 1})


@pytest.mark.django_db(transaction=True)
def test_a_tool_that_wraps_djangos_aenqueue_sees_the_call():
    with mock.patch.object(DjangoTask, "aenqueue", autospec=True, side_effect=DjangoTask.aenqueue) as wrapper:
        async_to_sync(keyed_tasks.unique.aenqueue)(1)

    assert wrapper.call_count == Job.objects.count() == 1


@pytest.mark.parametrize("is_atomic", [False, True])
@pytest.mark.parametrize("execute", [False, True])
def test_run_jobs_runs_what_a_task_enqueues_on_commit_once(django_capture_on_commit_callbacks, is_atomic, execute):
    (keyed_tasks.follow_up_atomically if is_atomic else keyed_tasks.follow_up).enqueue()

    with transaction.atomic(), django_capture_on_commit_callbacks(execute=execute) as callbacks:
        results = run_jobs(raise_errors=True)

    assert [result.return_value for result in results] == [None, 7]
    assert callbacks and Job.objects.count() == 2
