"""Input is refused as soon as it passes its limit, before it is copied or encoded whole."""

import tracemalloc
from itertools import count, repeat

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue import consume_once, once, publish
from django_pgqueue.models import Job
from tests.support.app import option_tasks as tasks
from tests.support.helpers import backend

pytestmark = pytest.mark.django_db

SIZE = 4_000_000


def consume(message_id):
    with consume_once(message_id, consumer="billing"):
        pass


USES = {
    "argument": lambda text: tasks.step.enqueue(text),
    "keyword": lambda text: tasks.mirror.enqueue(**{text: 1}),
    "template": lambda text: tasks.ordered.enqueue(text),
    "one of many": lambda text: tasks.step.enqueue_many([[text]]),
    "job_keys": lambda text: tasks.step.enqueue_many([[]], job_keys=[text]),
    "job_key": lambda text: tasks.step.using(job_key=text),
    "queue": lambda text: tasks.step.using(queue_name=text),
    "metadata": lambda text: tasks.step.using(metadata={"text": text}).enqueue(),
    "dependency": lambda text: tasks.step.using(depends_on=text).enqueue(),
    "effect key": lambda text: once(text, int),
    "topic": lambda text: publish(text, None),
    "body": lambda text: publish("topic", text),
    "message key": lambda text: publish("topic", None, key=text),
    "header": lambda text: publish("topic", None, headers={"name": text}),
    "header name": lambda text: publish("topic", None, headers={text: ""}),
    "message id": consume,
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_huge_text_is_not_copied(use, settings):
    settings.TASKS = {"default": backend("default", "messages", BROKER_URL="amqp://broker.invalid")}
    text = "x" * SIZE
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=r"limit|must be|not the id"):
            use(text)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < SIZE / 2


def test_too_many_arguments_are_not_looked_at():
    with pytest.raises(ValueError, match="more than the limit"):
        tasks.mirror.enqueue_many([[object()] * 400_000])


def test_surplus_job_keys_are_not_read():
    numbers = count()

    with pytest.raises(ValueError, match="2 calls and more job_keys"):
        tasks.step.enqueue_many([[], []], job_keys=map(str, numbers))

    assert next(numbers) == 3


@pytest.mark.parametrize("calls", [repeat([]), [[object()]] * 11], ids=["endless", "list"])
def test_calls_with_too_many_dependencies_are_not_encoded(calls):
    with pytest.raises(ValueError, match="11 jobs with 100,000 dependencies"):
        tasks.step.using(depends_on=range(1, 100_001)).enqueue_many(calls)


def test_a_queryset_of_dependencies_is_not_read_whole():
    with CaptureQueriesContext(connection) as queries:
        tasks.step.using(depends_on=Job.objects.values_list("pk", flat=True))

    assert queries[0]["sql"].endswith("LIMIT 100001")
