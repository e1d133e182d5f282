"""The backend's option TIMEOUT."""

from math import inf

import pytest

from django_pgqueue.core import clock
from django_pgqueue.core.conf import Options, problems
from django_pgqueue.db.monitoring.running_jobs import LongJob
from django_pgqueue.models import Job
from django_pgqueue.problems.tasks import long_jobs
from tests.support.app import buggy_tasks, tasks
from tests.support.features.errors import location_of
from tests.support.helpers import backend
from tests.support.workers.slots import ended, submit

HOUR = 3_600


@pytest.mark.parametrize(("value", "seconds"), [("10m", 600), (0.5, 0.5), (None, None), ("None", None), ("", None)])
def test_it_is_a_duration_or_none(value, seconds):
    assert Options.parse("default", {"TIMEOUT": value}).timeout == seconds


@pytest.mark.parametrize("value", [0, -1, inf, True, "soon"])
def test_other_values_are_refused(value):
    [problem] = problems({"TIMEOUT": value})

    assert problem.startswith("'TIMEOUT' must be")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("default", "own", "hours"), [(None, None, []), ("2h", None, [2]), ("2h", "1h", [1]), ("2h", "9h", [9])]
)
def test_it_applies_only_to_a_task_without_its_own(make_slots, settings, default, own, hours):
    settings.TASKS = {"default": backend("default", TIMEOUT=default)}
    slots, deadlines = make_slots(1), []
    slots.runner.options.on_deadline = deadlines.append

    ended(submit(slots, lambda: None, tasks.act.using(timeout=own)))

    assert [round((deadline - clock.now()) / HOUR) for deadline in deadlines] == hours


@pytest.mark.parametrize(("hours", "count"), [(1, 0), (3, 1)])
def test_a_job_within_it_is_not_reported_as_long(settings, hours, count):
    settings.TASKS = {"default": backend("default", TIMEOUT="2h")}

    found = list(long_jobs([LongJob(1, tasks.add.module_path, hours * HOUR, "default")]))

    assert len(found) == count


@pytest.mark.django_db(transaction=True)
def test_the_default_timeout_stops_tasks_of_both_decorators_and_names_itself(start_worker):
    buggy_tasks.hang.enqueue()
    buggy_tasks.hang_async.enqueue()

    worker = start_worker("--burst", TIMEOUT="0.2")

    assert worker.wait() == 0
    assert list(Job.objects.values_list("timeout", "failed_attempts__outcome")) == [(None, "timeout")] * 2
    assert worker.log.count("timeout of 0.2 s. That is the backend's TIMEOUT") == 2
    assert location_of("the wait") in worker.log
