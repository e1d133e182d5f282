"""A task's return value may have the keys that JSON converts. So may an effect's result, but arguments may not."""

import json
from collections import Counter
from decimal import Decimal
from http import HTTPStatus

import pytest

from django_pgqueue import once
from django_pgqueue.core.serialization import encode_return_value
from django_pgqueue.testing import run_jobs
from tests.support.app import result_tasks, tasks


@pytest.mark.parametrize("key", [7, -(2**70), 1.5, float("inf"), True, None, HTTPStatus.OK], ids=repr)
def test_keys_are_converted_as_json_does_at_any_depth(key):
    value = {key: [{"counts": Counter([key, key, "other"])}]}

    assert encode_return_value(value) == (json.dumps(value), None)


def test_bytes_are_decoded_as_django_does():
    assert encode_return_value({b"hits": 1}) == ('{"hits": 1}', None)


@pytest.mark.parametrize("keys", [(1, "1"), ("1", 1), (None, "null"), (True, "true"), (b"1", 1)], ids=repr)
def test_colliding_keys_are_refused(keys):
    with pytest.raises(ValueError, match="two keys that would both be stored as"):
        encode_return_value([dict.fromkeys(keys)])


@pytest.mark.parametrize("backend", ["default", "immediate"])
@pytest.mark.parametrize("task", [result_tasks.prices, result_tasks.atomic_prices, result_tasks.async_prices])
def test_the_job_succeeds_and_its_values_keep_their_types(db, task, backend):
    result = task.using(backend=backend).enqueue()
    if backend == "default":
        run_jobs()
        result.refresh()

    assert result.return_value == {"7": Decimal("1.50")}


def test_arguments_are_refused_with_the_remedy(db):
    with pytest.raises(TypeError, match=r"Convert them with str\(\)"):
        tasks.echo.enqueue({7: 2})


def test_an_effect_returns_the_same_keys_the_first_time_and_later(db):
    assert [once("count", lambda: {7: 2}) for _ in range(2)] == [{"7": 2}] * 2
