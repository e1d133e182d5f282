"""What workers make of schedules: each tick has one job, and one definition is in force."""

import logging
import threading
from datetime import UTC, datetime, timedelta

import pytest

from django_pgqueue import registry
from django_pgqueue.models import Declaration, Job, Schedule, ScheduleProgress
from django_pgqueue.worker.child import schedule_sync
from tests.support.app import tasks
from tests.support.app.tasks import add, confirm_order
from tests.support.helpers import InThread, here, second_connection, sql, wait_until, worker_config
from tests.support.schedules import (
    MINUTE,
    RARELY,
    SchedulingWorker,
    definition,
    jobs,
    make_schedule,
    make_tick,
    progress,
)

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def worker():
    """Start workers that declare schedules."""
    started = []

    def start(name="a", **options):
        definitions = options.pop("declares", None)
        started.append(SchedulingWorker(name, definitions, **options))
        return started[-1]

    yield start
    for each in started:
        each.__exit__()


def now():
    return here("SELECT clock_timestamp()")[0][0]


# ---- one tick, one job


def test_a_tick_makes_a_job_and_the_next_tick_is_known(worker):
    only = worker(declares={"sum": definition(add, args=[1, 2], queue_name="slow", priority=7)})
    only.work()
    tick = make_tick("sum")

    only.work()

    [job] = jobs()
    assert (job.task_path, job.args, job.queue_name, job.priority, job.status) == (
        *("tests.support.app.tasks.add", [1, 2], "slow", 7),
        "pending",
    )
    state = progress("sum")
    assert (state.last_at, state.last_job_id, state.next_at) == (tick, job.pk, tick + RARELY)


def test_what_is_new_waits_for_its_first_tick(worker):
    began = now()

    worker(declares={"new": definition(every=2 * MINUTE)}).work()

    assert not jobs().exists()
    assert began < progress("new").next_at <= now() + 2 * MINUTE


def test_of_several_workers_one_serves_a_tick(worker):
    workers = [worker(name, declares={"one": definition()}) for name in "abcd"]
    for each in workers:
        each.work()
    for _ in range(5):
        make_tick("one")
        Job.objects.all().delete()

        for turn in [InThread(each.work) for each in workers]:
            turn.result()

        assert jobs().count() == 1


def test_what_another_worker_serves_is_neither_waited_for_nor_made_twice(worker):
    first, second = (worker(name, declares={"one": definition()}) for name in "ab")
    first.work()
    second.work()
    make_tick("one")
    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "SELECT FROM django_pgqueue_scheduleprogress FOR UPDATE")

        assert 0 < second.work() < 1

    assert not jobs().exists()
    second.work()
    assert jobs().count() == 1


def test_the_task_can_be_told_for_which_moment_it_runs(worker):
    daily = definition(confirm_order, "@daily", args=[7], tick_argument="note", timezone="Asia/Tokyo")
    only = worker(declares={"night": daily})
    only.work()
    tick = make_tick("night")

    only.work()

    [job] = jobs()
    assert job.kwargs["note"].endswith("T00:00:00+09:00")
    assert datetime.fromisoformat(job.kwargs["note"]) == tick


# ---- missed ticks


@pytest.mark.parametrize("missed", ["latest", "all", "skip"])
def test_after_an_outage(worker, missed):
    """What is missed by less than a minute is only late."""
    only = worker(declares={"often": definition(every=MINUTE, missed=missed, overlap=True)})
    only.work()
    first = make_tick("often", ago=10 * MINUTE)

    only.work()

    last = progress("often").last_at
    assert last >= first + 10 * MINUTE
    assert jobs().count() in {"latest": (1, 2), "skip": (1, 2), "all": ((last - first) / MINUTE + 1,)}[missed]


def test_a_tick_that_was_missed_by_more_than_a_minute_can_be_skipped(worker):
    only = worker(declares={"daily": definition(expression="@yearly", missed="skip")})
    only.work()
    tick = make_tick("daily")

    only.work()

    state = progress("daily")
    assert not jobs().exists()
    assert (state.skipped_at, state.skipped_for, state.last_job_id) == (tick, "missed", None)


def test_days_of_missed_ticks_are_one_job_by_default(worker):
    only = worker(declares={"often": definition(expression="0 * * * *")})
    only.work()
    make_tick("often", ago=timedelta(days=4))

    only.work()

    assert jobs().count() == 1


def test_all_missed_ticks_are_those_of_a_day_and_the_latest_if_there_is_none(worker):
    definitions = {
        "hourly": definition(every=timedelta(hours=1), missed="all", overlap=True),
        "yearly": definition(expression="@yearly", missed="all", overlap=True),
    }
    only = worker(declares=definitions)
    only.work()
    make_tick("hourly", ago=timedelta(days=4))
    make_tick("yearly", ago=timedelta(days=370))

    only.work()

    assert jobs().count() in (24 + 1, 25 + 1)  # if an hour has just begun


# ---- overlap


def test_while_a_job_is_live_its_schedule_makes_no_other_and_says_so(worker, caplog):
    only = worker(declares={"slow": definition()})
    only.work()
    make_tick("slow")
    only.work()
    tick = make_tick("slow")

    with caplog.at_level(logging.INFO, "django_pgqueue"):
        only.work()

    state = progress("slow")
    assert jobs().count() == 1
    assert (state.skipped_at, state.skipped_for) == (tick, "overlap")
    assert "that of an earlier run has not finished" in caplog.text


@pytest.mark.parametrize("overlap", [False, True])
def test_with_overlap_each_tick_has_its_job(worker, overlap):
    only = worker(declares={"slow": definition(every=MINUTE, overlap=overlap, missed="all")})
    only.work()
    first = make_tick("slow", ago=5 * MINUTE)

    only.work()

    ticks = (progress("slow").next_at - first) / MINUTE
    assert jobs().filter(status="pending").count() == (ticks if overlap else 1)


# ---- which definition is in force


def changed(**options):
    return {"report": definition(add, "0 3 * * *", args=[3, 4], **options)}


def test_the_old_definition_holds_until_the_last_old_worker_has_gone(worker):
    old = worker("old", declares={"report": definition(add, "30 2 * * *", args=[1, 2])})
    old.work()
    new = worker("new", declares=changed())
    new.work()
    make_tick("report")

    new.work()
    assert not jobs().exists()
    old.work()
    assert [job.args for job in jobs()] == [[1, 2]]

    old.leave()
    new.work()
    Job.objects.all().delete()
    make_tick("report")
    new.work()
    assert [job.args for job in jobs()] == [[3, 4]]


def test_a_worker_that_comes_back_from_the_dead_does_not_serve_what_was_replaced(worker):
    old = worker("old", declares={"report": definition(add, "30 2 * * *", args=[1, 2])})
    old.work()
    new = worker("new", declares=changed())
    old.fall_silent()
    new.work()
    make_tick("report")

    old.scheduler._serve(old.scheduler._served)

    assert not jobs().exists()
    new.work()
    assert [job.args for job in jobs()] == [[3, 4]]


def test_what_is_no_longer_in_the_code_stops_with_the_last_worker_that_has_it(worker):
    old = worker("old", declares={"gone": definition(), "stays": definition()})
    old.work()
    new = worker("new", declares={"stays": definition()})
    new.work()
    assert progress("gone").next_at is not None

    old.leave()
    new.work()

    assert progress("gone").next_at is None
    assert progress("stays").next_at is not None
    assert Schedule.objects.get(name="gone").retired_at


def test_what_comes_back_into_the_code_makes_up_for_nothing(worker):
    first = worker("first", declares={"gone": definition()})
    first.work()
    second = worker("second", declares={})
    first.leave()
    second.work()

    third = worker("third", declares={"gone": definition()})
    third.work()

    assert not jobs().exists()
    assert progress("gone").next_at > now()


def test_a_module_that_cannot_be_imported_stops_no_schedule_for_good(worker):
    old = worker("old", declares={"report": definition()})
    old.work()
    old.leave()
    make_tick("report")

    worker("broken", declares={}, is_complete=False).work()
    assert not jobs().exists()
    worker("mended", declares={"report": definition()}).work()

    assert jobs().count() == 1


def test_while_no_worker_lives_no_tick_is_lost(worker):
    old = worker("old", declares={"report": definition(expression="@daily")})
    old.work()
    old.leave()
    tick = make_tick("report")

    worker("new", declares={"report": definition(expression="@daily")}).work()

    assert jobs().count() == 1
    assert progress("report").last_at == tick


def test_a_deploy_that_changes_the_arguments_leaves_the_next_tick_as_it_is(worker):
    old = worker("old", declares={"report": definition(add, "@daily", args=[1, 2])})
    old.work()
    old.leave()
    tick = make_tick("report")

    worker("new", declares={"report": definition(add, "@daily", args=[3, 4])}).work()

    assert [job.args for job in jobs()] == [[3, 4]]
    assert progress("report").last_at == tick


def test_what_was_switched_off_stays_off(worker):
    old = worker("old", declares={"report": definition()})
    old.work()
    Schedule.objects.get().switch(on=False)
    old.work()
    assert progress("report").next_at is None
    old.leave()

    worker("new", declares=changed()).work()

    assert not Schedule.objects.get().is_enabled
    assert progress("report").next_at is None


# ---- what people do


def test_what_is_switched_on_again_makes_up_for_nothing(worker):
    only = worker(declares={"report": definition()})
    only.work()
    make_tick("report", ago=5 * MINUTE)
    Schedule.objects.get().switch(on=False)
    Schedule.objects.get().switch(on=True)

    only.work()

    assert not jobs().exists()
    assert progress("report").next_at > now()


def test_a_schedule_made_by_hand_is_served_by_any_worker(worker):
    make_schedule(name="mine", args=[])
    only = worker()
    only.work()
    make_tick("mine")

    only.work()

    assert jobs().count() == 1


def test_an_edited_schedule_follows_its_new_time_within_a_second(worker):
    make_schedule(name="mine", expression="0 0 1 1 *")
    only = worker()
    assert only.work() <= 1
    before = progress("mine").next_at

    Schedule.objects.get().write(expression="* * * * *")
    only.work()

    assert progress("mine").next_at <= now() + MINUTE < before


def test_a_form_that_was_open_for_long_puts_no_old_moment_back(worker):
    make_schedule(name="mine")
    only = worker()
    only.work()
    form = Schedule.objects.get()
    make_tick("mine")
    only.work()

    form.save()  # all columns
    only.work()

    assert jobs().count() == 1


def test_deleted_and_made_anew_it_begins_anew(worker):
    make_schedule(name="mine", expression="0 0 1 1 *")
    only = worker()
    only.work()

    Schedule.objects.get().delete()
    make_schedule(name="mine")
    only.work()

    assert progress("mine").next_at <= now() + MINUTE


def test_run_now_makes_one_job_at_a_time(worker):
    make_schedule(name="mine", tick_argument="moment")
    worker().work()
    mine = Schedule.objects.get()

    first, second = mine.run_now(), mine.run_now()

    assert (first.is_new, second.is_new, second.id) == (True, False, first.id)
    assert progress("mine").last_job_id == first.id
    assert datetime.fromisoformat(jobs().get().kwargs["moment"])


def test_with_overlap_runs_by_hand_are_in_nobodys_way():
    """A tick in the same second has a job of its own, too."""
    mine = make_schedule(overlap=True)

    assert [mine.run_now().is_new for _ in range(3)] == [True] * 3
    assert not jobs().exclude(job_key=None).exists()


def test_a_schedule_of_the_code_yields_to_one_that_was_made_by_hand(worker, caplog):
    make_schedule(name="report")

    worker(declares=changed()).work()

    assert Schedule.objects.get().every_seconds == 60
    assert caplog.text.count("someone has made one of that name") == 1


# ---- one broken schedule


def test_one_broken_schedule_stops_no_other(worker, caplog):
    for name, columns in {
        "bad expression": {"expression": "every now and then"},
        "impossible": {"expression": "0 0 30 2 *"},
        "no such place": {"expression": "@daily", "time_zone": "Mars/Base"},
        "no such task": {"task_path": "shop.tasks.gone"},
        "no arguments": {"args": "seven"},
        "well": {},
    }.items():
        make_schedule(name=name, **columns)
    only = worker()
    only.work()
    for name in ("no such task", "no arguments", "well"):
        make_tick(name)

    only.work()
    only.work()

    assert jobs().filter(job_key=f"schedule {Schedule.objects.get(name='well').pk}").count() == 1
    problems = ScheduleProgress.objects.exclude(problem="").order_by("schedule__name")
    assert [each.schedule.name for each in problems] == ["bad expression", "impossible", "no such place"]
    assert caplog.text.count("does not run") == 3


def test_a_job_that_the_database_refuses_keeps_no_other(worker, caplog):
    definitions = {name: definition(add, args=[number, 0]) for number, name in enumerate("abcde")}
    only = worker(declares=definitions)
    only.work()
    for name in definitions:
        make_tick(name)
    here("ALTER TABLE django_pgqueue_job ADD CONSTRAINT pgqueue_test CHECK (args <> '[2, 0]')")
    try:
        only.work()
    finally:
        here("ALTER TABLE django_pgqueue_job DROP CONSTRAINT pgqueue_test")

    assert sorted(job.args[0] for job in jobs()) == [0, 1, 3, 4]
    assert "pgqueue_test" in progress("c").problem
    assert caplog.text.count("The database refuses the job") == 1


def test_a_job_whose_key_is_being_taken_keeps_no_other(worker):
    only = worker(declares={"held up": definition(), "free": definition()})
    only.work()
    make_tick("held up", ago=MINUTE)
    only.work()
    Job.objects.update(status="failed", finished_at=now())
    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "UPDATE django_pgqueue_job SET status = 'pending', finished_at = NULL")
        make_tick("held up", ago=MINUTE)
        make_tick("free")

        wait_until(lambda: only.scheduler.turn() is not None and jobs().count() == 2, "the job of the free one")

        sql(other, "ROLLBACK")
    assert progress("held up").next_at < now()


# ---- crashes


def test_a_crash_between_lock_and_commit_neither_loses_nor_doubles_a_tick(worker):
    first, second = (worker(name, declares={"one": definition()}) for name in "ab")
    first.work()
    second.work()
    tick = make_tick("one")
    here(
        "CREATE FUNCTION pgqueue_test() RETURNS trigger LANGUAGE plpgsql AS"
        " $$BEGIN IF current_setting('application_name') = 'dies' THEN"
        " PERFORM pg_terminate_backend(pg_backend_pid()); END IF; RETURN NEW; END$$"
    )
    here(
        "CREATE CONSTRAINT TRIGGER pgqueue_test AFTER UPDATE ON django_pgqueue_scheduleprogress DEFERRABLE INITIALLY"
        " DEFERRED FOR EACH ROW EXECUTE FUNCTION pgqueue_test()"
    )
    try:
        sql(first.session.connection, "SET application_name = 'dies'")
        with pytest.raises(Exception, match="terminat"):
            first.work()
        assert not jobs().exists()

        second.work()
        first.work()
    finally:
        here("DROP TRIGGER pgqueue_test ON django_pgqueue_scheduleprogress")
        here("DROP FUNCTION pgqueue_test()")

    assert jobs().count() == 1
    assert progress("one").last_at == tick


# ---- what it costs, and what it can do without


def test_an_idle_worker_of_a_thousand_schedules_asks_once_a_second(worker):
    yearly = definition(expression="@yearly")
    only = worker(declares={f"schedule {number}": yearly for number in range(1_000)})
    only.work()
    asked = []
    only.session.connection.cursor_factory = _counting(only.session.connection.cursor_factory, asked)

    pauses = [only.scheduler.turn() for _ in range(5)]

    assert pauses == [1.0] * 5
    assert len(asked) == 5


def _counting(factory, asked):
    class Counting(factory):
        def execute(self, query, *args, **kwargs):
            asked.append(query)
            return super().execute(query, *args, **kwargs)

    return Counting


def test_without_schedules_it_asks_every_ten_seconds(worker):
    assert worker(declares={}).work() == 10


def test_a_burst_serves_none(worker):
    make_schedule()

    assert worker(burst=True).work() == float("inf")
    assert not ScheduleProgress.objects.exists()


def test_without_the_tables_it_says_so_once_and_the_worker_goes_on(worker, caplog):
    only = worker(declares={})
    here("ALTER TABLE django_pgqueue_schedule RENAME TO not_migrated_yet")
    try:
        pauses = [only.scheduler.turn(), only.scheduler.turn()]
    finally:
        here("ALTER TABLE not_migrated_yet RENAME TO django_pgqueue_schedule")

    assert pauses == [60, 60]
    [line] = caplog.records
    assert "Schedules do not run yet" in line.getMessage() and "manage.py migrate" in line.getMessage()
    assert only.work() == 10


# ---- a project without time zones, and one whose imports hang


@pytest.mark.parametrize("place", ["America/Bogota", "Asia/Shanghai"])
def test_without_use_tz_runs_are_no_further_away(worker, settings, place):
    settings.USE_TZ, settings.TIME_ZONE = False, place
    make_schedule(name="mine", expression="0 0 1 1 *", time_zone=place)
    only = worker()
    only.work()

    Schedule.objects.get().write(expression="*/5 * * * *")
    before = Schedule.objects.get().next_runs(2)
    only.work()
    after = Schedule.objects.get().next_runs(2)

    now = datetime.now(UTC)
    for first, second in (before, after):
        assert second - first == 5 * MINUTE
        assert first.minute % 5 == 0 and abs(first - now) <= 5 * MINUTE


def test_a_child_waits_for_hanging_imports_a_while_and_then_runs_jobs(monkeypatch, caplog):
    goes_on = threading.Event()
    monkeypatch.setattr(schedule_sync, "import_task_modules", lambda: goes_on.wait())
    monkeypatch.setattr(schedule_sync, "IMPORT_SECONDS", 0.01)
    hanging = schedule_sync.ScheduleSync(worker_config(), "a")
    hanging.start()

    hanging.wait_for_imports()

    assert "still being imported" in caplog.text
    goes_on.set()
    hanging.stop()
    hanging.join()
    assert [each.worker for each in Declaration.objects.all()] == ["a"]


# ---- a renamed function

OLD_NAME, NEW_NAME = "tests.support.app.tasks.former", tasks.nothing.module_path


@pytest.fixture
def releases(monkeypatch):
    """The declarations before and after a rename that has kept the old name."""
    monkeypatch.setattr(tasks, "former", tasks.nothing, raising=False)
    monkeypatch.setattr(registry, "_found", {})
    after = {NEW_NAME: definition()}
    schedule_sync.add_former_names(after, [OLD_NAME, "tests.support.app.tasks.deleted"])
    return {OLD_NAME: {**definition(), "task_path": OLD_NAME, "fingerprint": "old"}}, after


def in_force():
    return dict(Schedule.objects.filter(retired_at=None).values_list("name", "is_enabled"))


@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_renamed_schedule_takes_over_with_the_state_and_the_next_tick_of_the_old(worker, releases, is_enabled):
    old, new = worker("old", declares=releases[0]), worker("new", declares=releases[1])
    old.work()
    Schedule.objects.get().switch(on=is_enabled)
    new.work()
    assert in_force() == {OLD_NAME: is_enabled}

    old.leave()
    make_tick(OLD_NAME)
    new.work()  # retires the old one
    new.work()

    assert in_force() == {NEW_NAME: is_enabled}
    assert [job.task_path for job in jobs()] == [NEW_NAME] * is_enabled


def test_the_rollback_of_a_rename_never_has_both_schedules_in_force(worker, releases):
    old, new = worker("old", declares=releases[0]), worker("new", declares=releases[1])
    old.work()
    old.leave()
    new.work()

    back = worker("back", declares=releases[0])
    back.work()
    assert in_force() == {NEW_NAME: True}

    Schedule.objects.get(name=NEW_NAME).switch(on=False)
    new.leave()
    back.work()
    assert in_force() == {OLD_NAME: False}
    assert Schedule.objects.get(name=OLD_NAME).task_path == OLD_NAME


def test_the_rows_read_for_a_due_schedule_do_not_grow_with_their_number(worker):
    count = 2_000
    serving = worker(declares=dict.fromkeys(map(str, range(count)), definition()))
    serving.work()
    ScheduleProgress.objects.update(next_at=make_tick("0"))

    def rows_read():
        here("SELECT pg_stat_force_next_flush()")
        sql(serving.session.connection, "SELECT pg_stat_force_next_flush()")
        return here(
            "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_user_tables WHERE relname ~ 'pgqueue_schedule'"
        )[0][0]

    before = rows_read()
    serving.work()

    assert jobs().count() == count
    assert rows_read() - before < 20 * count
