"""``assert_enqueued()`` and its siblings accept a Celery task."""

import pytest

from django_pgqueue.testing import assert_enqueued, assert_not_enqueued, capture_jobs

from .helpers import job_of
from .project import tasks

pytestmark = pytest.mark.django_db


def test_an_argument_matches_however_it_was_passed():
    result = tasks.note.delay("hello")

    assert assert_enqueued(tasks.note, text="hello", password=None) == job_of(result)
    assert_not_enqueued(tasks.note, "goodbye")
    assert_not_enqueued(tasks.add)


def test_arguments_have_their_names_below_a_base_class_that_may_change_the_call():
    tasks.with_hooks.delay(2)

    assert_enqueued(tasks.with_hooks, failures=2)
    with pytest.raises(AssertionError, match=r"with_hooks\(failures=2\) was enqueued"):
        assert_not_enqueued(tasks.with_hooks, failures=2)


def test_captured_jobs_accept_it_too():
    tasks.add.delay(1, 2)

    with capture_jobs() as jobs:
        tasks.add.delay(3, 4)

    jobs.assert_enqueued(tasks.add, x=3)
    jobs.assert_not_enqueued(tasks.add, x=1)


@pytest.mark.parametrize("setting", [{"task_always_eager": True}, {"broker_url": "memory://"}], ids=str)
def test_it_is_refused_if_its_calls_do_not_become_jobs(app, setting):
    app.conf.update(setting)

    with pytest.raises(TypeError, match="don't become jobs"):
        assert_not_enqueued(tasks.add)


def test_a_signature_is_no_task():
    with pytest.raises(TypeError, match="must be a task"):
        assert_enqueued(tasks.add.s(1, 2))
