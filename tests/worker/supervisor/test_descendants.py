"""The programs of a child that is killed end before its jobs can run again."""

import os
from contextlib import suppress
from signal import SIGKILL

import pytest

from tests.support.app.models import Mark
from tests.support.app.process_tasks import start_programs
from tests.support.helpers import wait_until
from tests.support.workers.processes import is_alive, wait_for_status

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.linux]


def processes_of(name):
    notes = Mark.objects.filter(note__startswith=name).values_list("note", flat=True)
    return {kind: int(pid) for _, kind, pid in map(str.split, notes)}


def alive(processes):
    return {kind for kind, pid in processes.items() if is_alive(pid)}


@pytest.mark.parametrize("flags", [[], ["--preload"]], ids=["fresh", "forked"])
def test_only_its_servers_and_the_programs_of_other_children_survive(start_worker, flags):
    crashing, _ = start_programs.enqueue("crashing"), start_programs.enqueue("neighbor")
    worker = start_worker("--processes", "2", "--concurrency", "1", *flags)
    own, others = (wait_until(lambda name=name: processes_of(name)) for name in ("crashing", "neighbor"))

    try:
        os.kill(own["child"], SIGKILL)
        wait_for_status(crashing.job_id, "pending")

        wait_until(lambda: alive(own) == {"server"}, "the programs to end")
        assert alive(others) == others.keys()
        worker.wait_for_log(rf"Killed 5 process\(es\) that the tasks of child {own['child']} had started")
    finally:  # These are outside the worker's process group.
        for pid in (own["server"], others["server"], others["group"]):
            with suppress(ProcessLookupError):
                os.kill(pid, SIGKILL)
