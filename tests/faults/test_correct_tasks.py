"""
Generated correct tasks are interrupted and then run to the end. They must do what an uninterrupted call does.

UNTIDY_MINUTES=20 makes the tests last that long together, and UNTIDY_SEED chooses other tasks.
"""

import gc
import os
import random
import time
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple

import pytest
from asgiref.sync import SyncToAsync
from django.db import connections

from django_pgqueue.models import Effect, Job
from tests.support.app import correct_tasks as parts
from tests.support.app.models import Mark
from tests.support.helpers import wait_until

pytestmark = [
    pytest.mark.django_db(transaction=True),
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # `parts.stream` leaves its pipe to the garbage collector.
]

SECONDS = float(os.environ.get("UNTIDY_MINUTES", 0)) * 60 / 4
PLACES = [*parts.PLACES, *parts.LOOPS, "atomic", *["coroutine", "sharing"] * 3, "async_to_sync"]


class Case(NamedTuple):
    task: Any
    items: list[parts.Item]
    plan: list

    def enqueue(self, **options):
        return self.task.using(**options).enqueue([list(item) for item in self.items], *self.plan).job_id

    def call_in_plain_django(self):
        items = [item._replace(path=f"{item.path}-plain", stalls=False, seconds=0) for item in self.items]
        return self.task.call(items, *self.plan)

    @property
    def has_stalled(self):
        return any("stalled" in item.events() for item in self.items)

    def check(self, job):
        expected = self.call_in_plain_django()
        stored = parts.summary(self.items)
        effects = Effect.objects.filter(key__in=[item.path for item in self.items])
        unknown = set(effects.exclude(status="happened").values_list("key", flat=True))
        if job.status == "held":
            assert unknown
            assert all(found in ([], wanted) for found, wanted in zip(stored, expected, strict=True))
        else:
            assert (job.status, job.return_value, stored) == ("done", expected, expected)
        for item in self.items:
            events = item.events()
            if item.effect == "hold":
                assert events.count("charged") <= 1
            if "returned" in events:
                assert events.count("returned") == 1 and item.path not in unknown
            if "stalled" in events and job.status == "done":
                assert "cleaned" in events[events.index("stalled") : events.index("resumed")]


class Trial:
    def __init__(self, folder, seed):
        self.random = random.Random(seed)
        self.cases = {}
        self.total = self.held = 0
        self._paths = (str(folder / str(number)) for number in count())
        self._places = []

    def rounds(self):
        """Yield until the time is up, and check the jobs of each round."""
        until = time.monotonic() + SECONDS
        while not self.total or time.monotonic() < until:
            yield
            self._check()

    def add(self, *, stalls, **options):
        """Enqueue a job. If none of its items *stalls*, an interruption finds it at an arbitrary point."""
        choose = self.random.choice
        self._places = self._places or self.random.sample(PLACES, len(PLACES))
        place = self._places.pop()
        size = self.random.randint(2, 4) if stalls else 8
        stalling = self.random.randrange(size) if stalls else None
        items = [self._item(stalls=index == stalling) for index in range(size)]
        in_loop = [choose([*parts.MANNERS]), choose([*parts.ROUTES, "sync_to_async"]), choose([False, True])]
        if place in parts.PLACES:
            case = Case(parts.plain, items, [place])
        elif place in parts.LOOPS:
            case = Case(parts.plain, items, [place, *in_loop])
        elif place == "atomic":
            case = Case(parts.atomic, items, ["directly"])
        else:
            case = Case(getattr(parts, place), items, in_loop)
        self.cases[case.enqueue(**options)] = case

    def _item(self, *, stalls):
        choose = self.random.choice
        effect = choose(["", "", "", "repeat", "repeat", "hold"])
        is_valid = bool(effect) or self.random.random() < 0.8
        kind = choose([*parts.KINDS, "select", "select"])
        return parts.Item(next(self._paths), kind, is_valid, choose([0, 0.02, 0.1]), effect, stalls)

    def _have_all_ended(self):
        # On a busy machine, a job may never finish within its timeout.
        for job_id in Job.objects.filter(attempts__gte=2).exclude(timeout=None).values_list("pk", flat=True):
            for item in self.cases[job_id].items:
                item.log("unlimited")
            Job.objects.filter(pk=job_id).update(timeout=None)
        return not Job.objects.filter(status__in=["pending", "running"]).exists()

    def _check(self):
        with suppress(AssertionError):
            wait_until(self._have_all_ended)
        for job in Job.objects.all():
            case = self.cases.pop(job.pk)
            try:
                case.check(job)
            except AssertionError as error:
                error.add_note(f"Job {job.pk}, {job.task_path}{case.plan}, {job.attempts} attempts")
                for item in case.items:
                    error.add_note(f"{item[1:]}: {item.events()}")
                raise
            self.total += 1
            self.held += job.status == "held"
        for model in (Job, Mark, Effect):
            model.objects.all().delete()


@pytest.fixture(params=[1, len(PLACES)], ids=["main thread", "threads"])
def slots(request):
    return request.param


@pytest.fixture
def trial(request, tmp_path):
    trial = Trial(tmp_path, f"{os.environ.get('UNTIDY_SEED')} {request.node.name}")
    yield trial
    SyncToAsync.single_thread_executor.submit(connections.close_all).result()  # The control's asyncio.run() used it.
    gc.collect()
    print(f"{trial.total} jobs, {trial.held} held")


def test_they_finish_correctly_after_a_timeout(start_worker, trial, slots):
    start_worker("--concurrency", str(slots), "--max-connections", "20", BACKOFF="0")

    for _ in trial.rounds():
        for _ in range(max(slots, 3)):
            trial.add(stalls=True, timeout=1.5)
        for _ in range(max(slots // 2, 1)):
            trial.add(stalls=False, timeout=trial.random.uniform(0.3, 0.6))


def test_they_finish_correctly_after_a_deploy(start_worker, trial, slots):
    flags = ["--concurrency", str(slots), "--max-connections", "60"]
    for _ in trial.rounds():
        for _ in range(slots):
            trial.add(stalls=True)
        worker = start_worker(*flags, "--grace", "0.5", BACKOFF="0")
        wait_until(lambda: all(case.has_stalled for case in trial.cases.values()), "the tasks to stall")

        assert worker.stop() == 0
        assert start_worker(*flags, "--burst", BACKOFF="0").wait() == 0
