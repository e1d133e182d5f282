"""
Loops of short queries and transactions are interrupted at random times.

INTERRUPTIONS=2000 makes the tests send that many together, and UNTIDY_SEED chooses other times.
"""

import os
import random

import pytest

from django_pgqueue.models import Job
from tests.support.app.models import Mark
from tests.support.app.tight_loops import STEPS, repeat
from tests.support.helpers import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

INTERRUPTIONS = int(os.environ.get("INTERRUPTIONS", 50))


@pytest.mark.parametrize(("slots", "share"), [(1, 0.2), (4, 0.8)], ids=["main thread", "threads"])
def test_the_task_gets_the_interruption_and_its_cleanup_is_committed(start_worker, tmp_path, slots, share):
    choices = random.Random(f"{os.environ.get('UNTIDY_SEED')} {slots}")
    paths = [tmp_path / str(number) for number in range(round(INTERRUPTIONS * share))]
    for path in paths:
        path.touch()
        timed = repeat.using(timeout=choices.uniform(0.1, 0.25))
        timed.enqueue(str(path), choices.choice([*STEPS]), in_transaction=choices.random() < 0.3)

    start_worker("--preload", "--concurrency", str(slots), "--processes", "2")

    wrong = []
    for path, job in zip(paths, Job.objects.order_by("pk"), strict=True):
        job = wait_until(Job.objects.filter(pk=job.pk).exclude(finished_at=None).first)
        events = path.read_text().splitlines()
        has_timed_out = job.status == "failed" and job.last_error.startswith("TaskTimeout")
        has_cleaned_up = Mark.objects.filter(note=path.name).exists()
        if not has_timed_out or events[1:] or (events and not has_cleaned_up):
            wrong.append(f"{job.args[1]} {job.kwargs}: {job.status}, {job.last_error}, {events}, {has_cleaned_up=}")
    assert any(path.read_text() for path in paths)
    assert not wrong, f"{len(wrong)} of {len(paths)} are wrong:\n" + "\n".join(wrong)
