"""A schedule that was filled in by hand is reported wherever it appears, and the documented remedies make it run."""

import json

import pytest
from django.core.management import CommandError

from django_pgqueue.models import Job, Schedule, ScheduleProgress
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import OVERVIEW, messages_of, text_of
from tests.support.app.keyed_tasks import ordered
from tests.support.database.rows import ago
from tests.support.features.monitoring import problems
from tests.support.features.schedules import RARELY, RARELY_SECONDS, SchedulingWorker, make_schedule, make_tick
from tests.support.repository.documents import DOCS, blocks

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("in_english")]

LIST = f"{OVERVIEW}schedule/"
REMEDY = "Set it up with Schedule.for_task()"
MISTAKES = {
    "no backend": {},
    "no queue": {"backend": "default"},
    "not a PgQueueBackend": {"backend": "other", "queue_name": "default"},
}


@pytest.fixture
def set_up_schedule():
    [block] = [
        each for each in blocks(DOCS / "howto/stored-schedules.md", "python") if each.file_name == "shop/schedules.py"
    ]
    names = {}
    exec(compile(block.text, block.place, "exec"), names)
    return names["set_up_schedule"]


@pytest.fixture
def worker():
    with SchedulingWorker("worker", {}) as worker:
        yield worker


def create_by_hand(mistake):
    values = {"task_path": ordered.module_path, "args": [1], "every_seconds": RARELY_SECONDS}
    return Schedule.objects.update_or_create(name="report", defaults=values | MISTAKES[mistake])[0]


def run_next_tick(worker):
    """Return the status and the concurrency group of each job after the schedule was due once."""
    worker.work()
    make_tick("report")
    worker.work()
    run_jobs()
    return list(Job.objects.values_list("status", "lane"))


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_reason_and_the_remedy_are_shown_everywhere(admin, pgqueue, caplog, mistake):
    schedule = create_by_hand(mistake)

    [warning] = caplog.messages
    pages = [text_of(admin.get(url)) for url in (OVERVIEW, f"{LIST}{schedule.pk}/change/")]
    for text in (warning, pgqueue("doctor", code=1), pgqueue("schedules"), *pages):
        assert mistake in text
        assert REMEDY in text
    assert "cannot run" in text_of(admin.get(LIST))
    assert [(row["state"], row["next"]) for row in json.loads(pgqueue("schedules", "--json"))] == [("problem", "")]


@pytest.mark.parametrize("mistake", ["no backend", "no queue"])
def test_the_documented_function_repairs_it(worker, set_up_schedule, mistake):
    create_by_hand(mistake)
    assert run_next_tick(worker) == []
    assert len(problems("failing_schedule")) == 1

    set_up_schedule(ordered, "report", every=RARELY, args=[1])

    assert run_next_tick(worker) == [("done", "order:n:1")]
    assert problems("failing_schedule") == []


@pytest.mark.parametrize("mistake", MISTAKES)
def test_saving_it_unchanged_in_the_admin_repairs_it(admin, worker, mistake):
    url = f"{LIST}{create_by_hand(mistake).pk}/change/"
    form = admin.get(url).context["adminform"].form

    admin.post(url, {field.name: field.value() for field in form})

    assert run_next_tick(worker) == [("done", "order:n:1")]


def test_repeating_the_setup_keeps_a_due_run_and_updates_the_keys(worker, set_up_schedule, caplog):
    set_up_schedule(ordered, "report", every=RARELY, args=[1])
    worker.work()
    make_tick("report")

    for _ in range(2):
        set_up_schedule(ordered, "report", every=RARELY, args=[2])
        worker.work()
        run_jobs()

    assert list(Job.objects.values_list("return_value", "lane")) == [(2, "order:n:2")]
    assert "cannot run" not in caplog.text


def test_repeating_the_setup_leaves_a_schedule_disabled(set_up_schedule):
    set_up_schedule(ordered, "report", "@daily", args=[1], is_enabled=False)

    assert not set_up_schedule(ordered, "report", "@daily", args=[1]).is_enabled


@pytest.mark.parametrize("is_enabled", [False, True])
def test_repeating_the_setup_applies_an_explicit_is_enabled(set_up_schedule, is_enabled):
    set_up_schedule(ordered, "report", every=RARELY, args=[1], is_enabled=not is_enabled)

    schedule = set_up_schedule(ordered, "report", every=RARELY, args=[1], is_enabled=is_enabled)

    assert (Schedule.objects.get().is_enabled, len(schedule.next_runs(2))) == (is_enabled, 2 * is_enabled)


def test_a_schedule_without_a_queue_cannot_be_run_by_hand(admin, pgqueue):
    schedule = create_by_hand("no queue")

    [(level, message)] = messages_of(admin.post(f"{LIST}{schedule.pk}/run_now/", follow=True))
    with pytest.raises(CommandError, match="It has no queue"):
        pgqueue("schedules", "--run", "report")

    assert (level, REMEDY in message) == ("error", True)
    assert not Job.objects.exists()


def test_disabling_it_ends_the_problem(pgqueue):
    create_by_hand("no backend")

    pgqueue("schedules", "--off", "report")

    assert problems("failing_schedule") == []


def test_a_name_means_the_schedule_of_the_chosen_backend_first(pgqueue):
    create_by_hand("no backend")
    working = make_schedule(name="report")

    pgqueue("schedules", "--off", "report")

    assert Schedule.objects.get(is_enabled=False) == working


def test_a_schedule_that_another_project_serves_is_not_reported():
    ScheduleProgress.objects.create(schedule=make_schedule(backend="other"), planned_for=ago(0))

    assert problems("failing_schedule") == []
