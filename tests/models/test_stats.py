"""The counters that workers record, and how `Job.objects.stats()` aggregates them."""

import json
import os

import psycopg
import pytest
from django.core.management import call_command
from django.db import connections

from django_pgqueue.core.counters import BUCKET_BOUNDS, MAX_TASKS, OTHERS, Histogram, TaskCounters
from django_pgqueue.core.formatting import AtLeast, format_count
from django_pgqueue.db.controls import paused_queues
from django_pgqueue.db.monitoring import statistics
from django_pgqueue.models import Figures, Job, Worker
from django_pgqueue.models.stats import BriefReader, read, read_tasks
from django_pgqueue.worker.ipc.stats_pipe import StatsReader, StatsSender
from django_pgqueue.worker.maintenance.session import MaintenanceSession
from django_pgqueue.worker.maintenance.stats_writer import StatsWriter
from tests.support.features.monitoring import append, fail
from tests.support.helpers import claim_one, run_sql, worker_config
from tests.support.jobs import enqueue, enqueue_jobs


def queue(name="default", **options):
    [found] = [queue for queue in Job.objects.stats(**options).queues if queue.queue_name == name]
    return found


@pytest.mark.django_db(transaction=True)
def test_worker_counts_outcomes_and_appends_one_row(start_worker):
    enqueue_jobs(3)
    enqueue(task_path="tests.support.app.tasks.refuse_order", args="[1]", max_attempts=1)
    enqueue(task_path="tests.support.app.tasks.refuse_order", args="[1]")
    enqueue(task_path="tests.support.app.tasks.ask_somebody", args='["Paid?"]')  # a hold is not an attempt

    start_worker("--burst").wait()

    stats = Job.objects.stats()
    found = {
        task.task_path.rpartition(".")[2]: (task.done, task.retried, task.failed, task.waited.count, task.ran.count)
        for task in stats.tasks
    }
    assert found == {"add": (3, 0, 0, 3, 3), "refuse_order": (0, 1, 1, 2, 2)}
    assert Figures.objects.count() == 1
    sums = "SELECT task_path, sum(done), sum(retried), sum(failed) FROM django_pgqueue_ended GROUP BY 1 ORDER BY 2"
    assert run_sql(sums) == [
        ("tests.support.app.tasks.refuse_order", 0, 1, 1),
        ("tests.support.app.tasks.add", 3, 0, 0),
    ]


def test_stats_cover_configured_queues_and_queues_with_jobs(db):
    enqueue_jobs(3, queue_name="email")
    claim_one(queue_names=["email"])
    fail(queue_name="gone")

    queues = {queue.queue_name: (queue.due, queue.running, queue.dead_letters) for queue in Job.objects.stats().queues}

    assert queues == {"default": (0, 0, 0), "email": (2, 1, 0), "gone": (0, 0, 1), "slow": (0, 0, 0)}


def test_a_queue_has_the_slots_of_the_live_workers_that_serve_it(db):
    for index, (named, excluded, seconds) in enumerate(
        [([], [], 0), (["email"], [], 0), ([], ["email"], 0), (["email", "slow"], [], 0), ([], [], 60)]
    ):
        worker = Worker.objects.create(
            name=f"worker {index}", process_id=1, concurrency=10**index, serves={"named": named, "excluded": excluded}
        )
        run_sql(
            "UPDATE django_pgqueue_worker SET seen_at = seen_at - %s * interval '1 s' WHERE id = %s",
            [seconds, worker.pk],
        )

    slots = {queue.queue_name: queue.slots for queue in Job.objects.stats().queues}

    assert slots == {"default": 101, "email": 1011, "slow": 1101}


def test_paused_queue_is_listed_without_jobs_or_settings(db):
    paused_queues.pause(connections["default"], "default", "gone", "Ada")

    assert [queue.queue_name for queue in Job.objects.stats().queues if queue.is_paused] == ["gone"]


def test_failures_use_the_larger_of_counters_and_dead_letters(db):
    append(minutes_ago=5, task_path="tests.support.app.tasks.add", failed=3)  # two of which were requeued
    fail(1, minutes_ago=5)
    fail(4, minutes_ago=3, queue_name="email")  # their worker was killed before it could append its row

    stats = Job.objects.stats()

    assert {queue.queue_name: queue.failed for queue in stats.queues if queue.failed} == {"default": 3, "email": 4}
    assert sum(step.failed for step in stats.times) == 7


def test_time_series_has_no_gaps(db):
    append(minutes_ago=5, done=2)
    append(minutes_ago=90, done=1)

    assert [len(Job.objects.stats(hours).times) for hours in (1, 24, 672)] == [60, 96, 672]
    assert [sum(step.done for step in Job.objects.stats(hours).times) for hours in (1, 2)] == [2, 3]


@pytest.mark.parametrize("hours", [0, -1, 673])
def test_hours_must_be_within_the_retention_period(db, hours):
    with pytest.raises(ValueError, match="ask for 1 to 672"):
        Job.objects.stats(hours)


def test_large_counts_are_capped_and_marked(db):
    enqueue_jobs(10_001)

    due = queue().due

    assert (due, isinstance(due, AtLeast), format_count(due), format_count(7)) == (10_000, True, "10,000+", "7")


def test_append_prunes_rows_older_than_four_weeks(db):
    append(minutes_ago=29 * 24 * 60)
    append(minutes_ago=27 * 24 * 60)

    statistics.append(connections["default"], TaskCounters())

    assert Figures.objects.count() == 2


def test_merging_rows_preserves_their_sums(db):
    """Three workers report two minutes of the last hour, and two of yesterday in the same quarter of an hour."""
    yesterday = 24 * 60
    for minutes_ago in (10, 11, yesterday, yesterday):
        for _ in range(3):
            append(minutes_ago=minutes_ago, done=1)
    append(done=1)
    before = [Job.objects.stats(hours) for hours in (1, 48)]

    statistics.roll_up(connections["default"])
    statistics.roll_up(connections["default"])  # finds nothing more to do

    assert sorted(Figures.objects.values_list("step", flat=True)) == [0, 60, 60, 900]
    after = [Job.objects.stats(hours) for hours in (1, 48)]
    assert [(stats.tasks, stats.times) for stats in after] == [(stats.tasks, stats.times) for stats in before]


def test_histogram_mean_and_quantiles():
    histogram = Histogram()
    for seconds in (0.002, 0.02, 0.02, 0.2, 20_000.0):
        histogram.observe(seconds)

    assert (histogram.count, histogram.quantile(0.5), histogram.quantile(0.8), histogram.quantile(1)) == (
        5,
        0.02,
        0.2,
        21_600,
    )
    histogram.observe(float("inf"))  # a job that has been available since '-infinity'
    assert json.loads(json.dumps(histogram.seconds, allow_nan=False)) > 0
    assert (Histogram().mean, Histogram().quantile(0.5)) == (None, None)


def test_a_quantile_is_at_most_a_quarter_above_the_exact_value():
    for exponent in range(-600, 1_290):  # from 1 ms to a month
        seconds = 10 ** (exponent / 200)
        histogram = Histogram()
        histogram.observe(seconds)

        assert seconds <= histogram.quantile(0.5) <= 1.25 * seconds


def test_fine_buckets_add_up_to_the_released_ones():
    durations = [bound * factor for bound in BUCKET_BOUNDS[:-1] for factor in (0.9, 1, 1.001)]
    histogram = Histogram()
    histogram.observe(*durations)
    stored = Histogram.from_serialized([histogram.serialize()], 0)

    stored.coarsen()

    assert stored.counts == {**dict.fromkeys(BUCKET_BOUNDS, 3), 0.01: 2, float("inf"): 1}


def test_expired_jobs_are_counted_apart_from_attempts(db):
    append(minutes_ago=5, done=2, expired=3)
    append(minutes_ago=5, expired=4)
    statistics.roll_up(connections["default"])

    stats = Job.objects.stats()

    for parts in (stats.queues, stats.tasks, stats.times):
        assert [(part.done, part.failed, part.expired) for part in parts if part.expired] == [(2, 0, 7)]


def test_the_views_keep_their_buckets_and_list_expired_jobs_separately(db):
    counters = TaskCounters()
    counts = counters.of("default", "shop.tasks.send_receipt")
    counts.done = 2 * len(BUCKET_BOUNDS)
    counts.ran.observe(*(bound * factor for bound in BUCKET_BOUNDS for factor in (0.7, 1)))
    counters.of("default", "shop.tasks.remind").expired = 4
    statistics.append(connections["default"], counters)

    [(ran, waited)] = run_sql("SELECT ran::text, waited::text FROM django_pgqueue_ended")

    assert (json.loads(ran), waited) == ({f"{bound:g}": 2 for bound in BUCKET_BOUNDS}, "{}")
    assert run_sql("SELECT task_path, expired FROM django_pgqueue_expired") == [("shop.tasks.remind", 4)]


def test_a_task_is_summarized_over_its_queues(db):
    append(minutes_ago=52, done=5, retried=1)
    append(minutes_ago=2, queue_name="email", done=1, failed=1)
    fail(3, minutes_ago=2, queue_name="email", task_path="shop.tasks.send_receipt")  # two are missing above

    [task] = read_tasks(connections["default"], hours=1, parts=3)

    assert (task.queue_names, task.counts.attempts, task.counts.failure_rate) == (["default", "email"], 10, 0.4)
    assert [(part.done, part.retried, part.failed) for part in task.trend] == [(5, 1, 0), (0, 0, 0), (1, 0, 3)]


def test_counters_merge_excess_tasks_into_others():
    counters = TaskCounters()
    for number in range(MAX_TASKS + 5):
        counters.of(f"customer {number}", "shop.tasks.send_receipt").done += 1

    read = TaskCounters()
    read.add_json(counters.to_json())

    assert len(dict(read)) == MAX_TASKS + 1
    assert read.of(OTHERS, OTHERS).done == 5


def test_the_command_prints_the_same_as_tables_and_as_json(db, capsys):
    enqueue_jobs(2, queue_name="email")
    append(queue_name="email", done=1_234)

    call_command("pgqueue", "stats")
    text = capsys.readouterr().out
    call_command("pgqueue", "stats", "--json")
    document = json.loads(capsys.readouterr().out)

    [email] = [line.split() for line in text.splitlines() if line.startswith("email")]
    assert (email[1], email[9]) == ("2", "1,234")
    [email] = [queue for queue in document["queues"] if queue["queue_name"] == "email"]
    assert (email["due"], email["done"], email["waited"]["p95"]) == (2, 1_234, None)


@pytest.mark.django_db(transaction=True)
def test_counters_from_before_migrate_are_written_afterwards():
    session = MaintenanceSession(worker_config())
    writer = StatsWriter(session)
    counters = TaskCounters()
    counters.of("default", "shop.tasks.send_receipt").done = 2
    writer.add(counters)
    run_sql("ALTER TABLE django_pgqueue_figures RENAME TO not_there_yet")
    try:
        with pytest.raises(psycopg.errors.UndefinedTable):
            writer.append()
    finally:
        run_sql("ALTER TABLE not_there_yet RENAME TO django_pgqueue_figures")

    writer.append()
    writer.append()  # nothing is left

    session.close()
    assert queue().done == 2


def test_no_counters_are_lost_while_the_pipe_is_full():
    read_from, write_to = os.pipe()
    for descriptor in (read_from, write_to):
        os.set_blocking(descriptor, False)
    sender, reader = StatsSender(write_to), StatsReader(read_from)
    for _ in range(1_000):  # the pipe buffers a few hundred
        sender.stats.of("default", "shop.tasks.send_receipt").done += 1
        sender.send()

    total = TaskCounters()
    while counters := reader.read():
        total.add(counters)
        sender.send()

    os.close(write_to)
    reader.close()
    assert total.of("default", "shop.tasks.send_receipt").done == 1_000


@pytest.mark.django_db
def test_mutating_stats_does_not_affect_later_results():
    append(5, done=3)
    stats = Job.objects.stats()
    for part in (*stats.times, *stats.tasks):
        part.waited.observe(1.0)
    counted = [sum(part.waited.count - 1 for part in parts) for parts in (stats.times, stats.tasks)]

    later = Job.objects.stats()

    assert [sum(part.waited.count for part in parts) for parts in (later.times, later.tasks)] == counted


def test_a_brief_reader_fetches_each_row_once_and_follows_merges(db, monkeypatch):
    connection, reader, parsed = connections["default"], BriefReader(), []
    monkeypatch.setattr(reader, "_parse", lambda text, at: parsed.append(text) or BriefReader._parse(text, at))

    def done():
        return sum(step.done for step in read(connection, 1, reader=reader).times), len(parsed)

    append(10, done=1)
    assert done() == done() == (1, 1)
    append(10, done=2)
    assert done() == (3, 2)
    statistics.roll_up(connection)
    assert done()[0] == 3
