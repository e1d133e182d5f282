"""The middleware for language and time zone, and the examples in docs/howto/middleware.md and startup.md."""

import json
import sys
import types
from datetime import UTC, datetime, timedelta
from datetime import timezone as fixed_offset

import pytest
from asgiref.sync import sync_to_async
from django.utils import timezone, translation

from django_pgqueue.execution import middleware
from django_pgqueue.models import Job
from django_pgqueue.signals import worker_process_started
from django_pgqueue.testing import run_jobs
from django_pgqueue.worker.slots.job import InFlightJob
from tests.support.app import tasks
from tests.support.helpers import SHIPPED_MIDDLEWARE, backend, claim_one, wait_until
from tests.support.repository.documents import DOCS, blocks

SUMMER = datetime(2030, 7, 1, 12, tzinfo=UTC)
DEFAULTS, GERMAN = ["Monday", "12:00"], ["Montag", "14:00"]
ALL_KINDS = (tasks.act, tasks.act_async, tasks.act_atomically)


def look():
    return [translation.gettext("Monday"), f"{timezone.localtime(SUMMER):%H:%M}"]


async def look_async():
    in_loop = look()  # first, because returning from a sync call restores the context
    assert await sync_to_async(look)() == in_loop
    return in_loop


@pytest.fixture(autouse=True)
def _middleware(settings, in_english):
    settings.TIME_ZONE = "UTC"
    settings.TASKS = {"default": backend("default", MIDDLEWARE=SHIPPED_MIDDLEWARE)}
    tasks.ACTS |= {"act": look, "act_atomically": look, "act_async": look_async}


def returned():
    return [result.return_value for result in run_jobs(isolate=True, raise_errors=True)]


def test_jobs_run_in_the_language_and_time_zone_of_their_enqueue(db):
    with translation.override("de"), timezone.override("Europe/Berlin"):
        for task in ALL_KINDS:
            task.enqueue(task.name)
        tasks.act.enqueue_many([["act"]])
    tasks.act.enqueue("act")

    assert Job.objects.earliest("pk").metadata == {"language": "de", "time_zone": "Europe/Berlin"}
    assert returned() == [*[GERMAN] * 4, DEFAULTS]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("task", ALL_KINDS, ids=lambda task: task.name)
def test_a_slot_applies_them_to_one_job_only(make_slots, task):
    with translation.override("de"), timezone.override("Europe/Berlin"):
        task.enqueue(task.name)
    Job.objects.filter(pk=task.enqueue(task.name).job_id).update(metadata=None)
    slots, rows = make_slots(1), [claim_one(), claim_one()]

    slots.submit(
        InFlightJob(row, row.claim, (), slots.claim_table.add(row.claim), lease_expires_at=float("inf")) for row in rows
    )

    wait_until(lambda: len(slots.finished) == 2)
    assert [job.attempted.error for job in slots.finished] == [None, None]
    assert [json.loads(job.attempted.outcome.result) for job in slots.finished] == [GERMAN, DEFAULTS]


def test_given_metadata_wins(db):
    with translation.override("fr"), timezone.override("Asia/Tokyo"):
        tasks.act.using(metadata={"language": "de_AT", "time_zone": "europe/berlin"}).enqueue("act")

    assert returned() == [GERMAN]


@pytest.mark.parametrize(
    ("zone", "time"),
    [(UTC, "12:00"), (timezone.get_fixed_timezone(330), "17:30"), (fixed_offset(timedelta(hours=-3), "CET"), "09:00")],
)
def test_fixed_offsets_and_deactivated_translations(db, zone, time):
    with translation.override(None), timezone.override(zone):
        tasks.act.enqueue("act")

    assert returned() == [["Monday", time]]


@pytest.mark.parametrize(
    "metadata", [{"language": 1}, {"language": "../de"}, {"time_zone": "Mars/Olympus"}, {"time_zone": [1]}], ids=str
)
def test_an_invalid_value_fails_only_its_job(db, metadata):
    Job.objects.filter(pk=tasks.act.using(max_attempts=1).enqueue("act").job_id).update(metadata=metadata)
    tasks.act.enqueue("act")

    failed, following = run_jobs()

    assert f"ValueError: metadata[{next(iter(metadata))!r}] must be" in failed.errors[0].traceback
    assert following.return_value == DEFAULTS


# ---- the guide


@pytest.fixture
def example(monkeypatch):
    """Return a function that imports the guide's block for a file."""

    def load(name, page="howto/middleware.md"):
        [block] = [each for each in blocks(DOCS / page) if each.file_name == f"shop/{name}.py"]
        module = types.ModuleType(f"tests.support.app.middleware_guide_{name}")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(compile(block.text, block.place, "exec"), vars(module))
        return module

    return load


@pytest.mark.parametrize("has_async_form", [False, True])
def test_request_id_reaches_a_job_and_the_jobs_that_it_enqueues(db, settings, example, monkeypatch, has_async_form):
    module = example("middleware")
    path = f"{module.__name__}.RequestIdMiddleware"
    if has_async_form:
        monkeypatch.setitem(sys.modules, "shop.middleware", module)
        path = f"{example('async_middleware').__name__}.AsyncRequestIdMiddleware"
    middleware.load.cache_clear()  # the module is new
    settings.TASKS = {"default": backend("default", MIDDLEWARE=[path])}

    async def first():
        await tasks.act.aenqueue("read")
        return module.request_id.get()

    tasks.ACTS |= {"first": first, "read": module.request_id.get}
    token = module.request_id.set("abc")
    tasks.act_async.enqueue("first")
    module.request_id.reset(token)
    tasks.act.enqueue("read")

    assert returned() == ["abc", None, "abc"]


def test_receiver_accepts_the_signal(example, caplog):
    caplog.set_level("INFO", logger="shop")
    module = example("receivers", "howto/startup.md")

    worker_process_started.send(None, backend="default", concurrency=4)

    worker_process_started.disconnect(module.warm_up)
    assert caplog.messages == ["Warming up for 4 slots of the backend 'default'."]
