"""The job subcommands of ``manage.py pgqueue``."""

import json
import re
from io import StringIO
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import connection
from django.utils import timezone

from django_pgqueue.core.counters import TaskCounters
from django_pgqueue.core.keys import UNLIMITED
from django_pgqueue.db.controls import actions, paused_queues
from django_pgqueue.management.subcommands import stats
from django_pgqueue.models import Figures, Job, querysets
from django_pgqueue.testing import run_jobs
from tests.support.app.command_tasks import charge
from tests.support.app.tasks import add, nothing
from tests.support.app.worker_tasks import fail
from tests.support.features.monitoring import append, make_worker
from tests.support.helpers import backend, claim_one, name_of, row, run_sql, second_connection, sql
from tests.support.jobs import NOON, enqueue, make_attempt, make_failed_dependencies, make_job, make_jobs

pytestmark = pytest.mark.django_db


def test_list_is_filtered_and_newest_first(pgqueue):
    first = add.enqueue(1, 2)
    second = nothing.using(queue_name="email").enqueue()
    fail.enqueue("broken")
    run_jobs(queue_names=["default"])

    everything = pgqueue("list")
    failed = json.loads(pgqueue("list", "--status", "failed", "--json"))
    email = json.loads(pgqueue("list", "--queue", "email", "--json"))
    adds = json.loads(pgqueue("list", "--task", add.module_path, "--limit", "1", "--json"))

    assert everything.index("worker_tasks.fail") < everything.index("tests.support.app.tasks.nothing")
    assert "attempt 1 of 1: ValueError: broken" in everything
    assert [job["last_error"] for job in failed] == ["ValueError: broken"]
    assert [job["id"] for job in email] == [second.job_id]
    assert [job["id"] for job in adds] == [first.job_id]


def test_list_shows_timestamp_relevant_to_status(pgqueue):
    """The list also omits the earlier error of a done job."""
    done = nothing.enqueue()
    run_jobs()
    running = enqueue()
    claim_one()
    pending = enqueue()
    Job.objects.filter(pk=done.job_id).update(last_error="ValueError: at first")

    lines = {int(line.split()[0]): line for line in pgqueue("list").splitlines()}

    for job_id, word, column in (
        (done.job_id, "done      at", "finished_at"),
        (running, "running   since", "claimed_at"),
        (pending, "pending   due", "available_at"),
    ):
        assert f"{word:<15} {timezone.localtime(row(job_id, column)[0]):%Y-%m-%d %H:%M:%S%z}" in lines[job_id]
    assert "at first" not in lines[done.job_id]


def test_list_reports_truncated_or_empty_result(capsys):
    enqueue()
    enqueue()

    call_command("pgqueue", "list", "--limit", "1")
    assert "newest 1. Use --limit" in capsys.readouterr().err
    call_command("pgqueue", "list", "--limit", "3")
    assert capsys.readouterr().err == ""
    call_command("pgqueue", "list", "--status", "failed")
    assert "No matching jobs" in capsys.readouterr().err


def test_show_prints_arguments_and_failed_attempts(pgqueue):
    job_id = fail.enqueue("\N{FISH} broken").id
    run_jobs()

    text = pgqueue("show", job_id)
    document = json.loads(pgqueue("show", job_id, "--json"))

    assert "\N{FISH} broken" in text
    assert "Attempt 1 (error, counted) by run_jobs" in text
    assert "Traceback (most recent call last)" in text
    assert document["status"] == "failed"
    assert document["failed_attempts"][0]["error_class"] == "builtins.ValueError"


def test_status_filter_accepts_both_spellings_of_cancelled(pgqueue):
    make_job("done")
    job = make_job("cancelled")

    assert [found["id"] for found in json.loads(pgqueue("list", "--status", "canceled", "--json"))] == [job.pk]


def test_show_omits_the_concurrency_limit_of_a_job_that_only_has_a_rate_limit(pgqueue):
    unlimited = make_job("done", lane="limit:a", lane_limit=UNLIMITED, lane_rate=1, lane_seconds=60)
    limited = make_job("done", lane="limit:b", lane_limit=2)

    assert "concurrency limit" not in pgqueue("show", unlimited.pk)
    assert "concurrency limit" in pgqueue("show", limited.pk)


def test_show_labels_fields_and_omits_empty_and_internal_ones(pgqueue):
    job = make_job("done", lane="order:customer:7", lane_place=3)

    fields = dict(line.strip().split("  ") for line in pgqueue("show", job.pk).splitlines())
    document = json.loads(pgqueue("show", job.pk, "--json"))

    assert (fields["concurrency group"], fields["return value"]) == ("order:customer:7", "None")
    assert not {"last error", "position in the group"} & set(fields)
    assert (document["lane_place"], document["last_error"]) == (3, None)


@pytest.mark.parametrize("control", ["\x1b", "\r", "\x7f", "\x9b"])
def test_stored_control_characters_are_escaped(pgqueue, control):
    job_id = fail.enqueue(f"red{control}[31m").id
    run_jobs()
    Job.objects.update(task_path=f"shop{control}.tasks\n7")

    texts = [pgqueue("list"), pgqueue("show", job_id)]
    document = pgqueue("show", job_id, "--json")

    assert [control in text for text in (*texts, document)] == [False] * 3
    assert all(f"shop\\x{ord(control):02x}.tasks\\x0a7" in text for text in texts)
    assert "\nTraceback (most recent call last):\n" in texts[1]
    assert json.loads(document)["args"] == [f"red{control}[31m"]


def test_requeue_by_id(pgqueue):
    job_id = fail.enqueue("broken").job_id
    run_jobs()

    assert pgqueue("requeue", job_id).strip() == "1 requeued"

    assert row(int(job_id), "status", "attempts") == ("pending", 0)


def test_hold_unhold_and_cancel_by_filter(pgqueue):
    for _ in range(3):
        nothing.using(queue_name="email").enqueue()
    other = enqueue()

    held = json.loads(pgqueue("hold", "--queue", "email", "--json"))
    unheld = pgqueue("unhold", "--status", "held")
    cancelled = pgqueue("cancel", "--task", nothing.module_path)

    assert held == {"verb": "hold", "changed": 3, "busy": 0, "skipped": 0, "key_held": 0, "running": 0}
    assert unheld.strip() == "3 unheld"
    assert cancelled.strip() == "3 cancelled"
    assert row(other, "status") == ("pending",)


def test_all_selects_only_applicable_jobs(pgqueue):
    running, pending = enqueue(), enqueue()
    claim_one()

    assert pgqueue("hold", "--all").strip() == "1 held"

    assert [row(job_id, "status")[0] for job_id in (running, pending)] == ["running", "held"]


@pytest.mark.django_db(transaction=True)
def test_summary_distinguishes_held_from_locked(pgqueue):
    locked, _ = enqueue(), enqueue()

    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "SELECT 1 FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
        output = pgqueue("hold", "--all")

    assert output.strip() == "1 held, 1 busy (locked by another transaction; try again)"


def test_cancel_counts_running_jobs(pgqueue):
    for _ in range(3):
        enqueue()
    claim_one()

    assert pgqueue("cancel", "--all").strip() == "3 cancelled (1 of them running, being stopped)"


def test_action_requires_a_selection(pgqueue):
    enqueue()

    with pytest.raises(CommandError, match="Specify job IDs"):
        pgqueue("cancel")

    assert Job.objects.get().status == "pending"


def test_unchanged_job_given_by_id_exits_with_1(pgqueue):
    job_id = enqueue()
    claim_one()

    assert pgqueue("hold", job_id, code=1) == "0 held, 1 skipped (in another status)\n"


def test_summary_distinguishes_missing_from_skipped(capsys):
    job_id = enqueue()

    with pytest.raises(SystemExit):
        call_command("pgqueue", "requeue", str(job_id), "999", "1000")
    assert capsys.readouterr().out.strip() == "0 requeued, 1 skipped (in another status), 2 not found"

    call_command("pgqueue", "requeue", "--queue", "nope")
    assert capsys.readouterr().out.startswith("No jobs were requeued")


def test_missing_tables_raise_command_error(pgqueue):
    run_sql("ALTER TABLE django_pgqueue_job RENAME TO gone")

    with pytest.raises(CommandError, match=r"Run 'manage\.py migrate'"):
        pgqueue("list")


@pytest.mark.parametrize("command", [["pgqueue", "list"], ["pgqueue_health"], ["runworker"]], ids=" ".join)
def test_unconfigured_database_raises_command_error(settings, command):
    settings.TASKS = {"default": backend(DATABASE="jobs")}

    with pytest.raises(CommandError, match="'jobs' is not in DATABASES"):
        call_command(*command)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["show", "999"], "There is no job 999"),
        (["list", "--backend", "nope"], "no backend 'nope'"),
        (["list", "--backend", "dummy"], "needs PgQueueBackend"),
        (["list", "--status", "lost"], "'dependencies' or 'expired', not 'lost'"),
    ],
)
def test_invalid_arguments_raise_command_error(pgqueue, arguments, message):
    with pytest.raises(CommandError, match=message):
        pgqueue(*arguments)


def test_prune_deletes_old_jobs_of_one_status(pgqueue):
    for status in ("done", "failed", "cancelled"):
        make_job(status)
    fresh = make_job("failed", finished_at=run_sql("SELECT now()")[0][0])

    assert pgqueue("prune", "--status", "failed", "--older-than", "30d") == "1 failed job(s) deleted.\n"
    assert json.loads(pgqueue("prune", "--older-than", "12h", "--json"))[0]["deleted"] == 1

    assert {job.status for job in Job.objects.exclude(pk=fresh.pk)} == {"cancelled"}
    assert Job.objects.filter(pk=fresh.pk).exists()


def test_prune_takes_several_statuses_and_marks_a_dry_run(pgqueue):
    for status in ("done", "failed", "cancelled"):
        make_job(status)
    words = ["prune", "--status", "done,cancelled,done", "--older-than", "01:00:00", "--json"]

    planned, done = (json.loads(pgqueue(*words, *flags)) for flags in (["--dry-run"], []))

    assert [(row["deleted"], row.get("dry_run")) for row in planned + done] == [(1, True)] * 2 + [(1, None)] * 2
    assert Job.objects.get().status == "failed"


@pytest.mark.parametrize(
    "arguments",
    [["--older-than", "soon"], ["--older-than", "30"], [], ["--status", "done,pending", "--older-than", "1d"]],
)
def test_prune_rejects_invalid_arguments(pgqueue, arguments):
    enqueue()

    with pytest.raises(CommandError):
        pgqueue("prune", *arguments)

    assert Job.objects.exists()


def test_list_shows_and_searches_arguments(pgqueue):
    wanted = add.enqueue(123, 4).job_id
    add.enqueue(4, 123)
    add.enqueue(5, 6)

    [line] = pgqueue("list", "--search", "a:123").splitlines()

    assert line.split()[0] == str(wanted)
    assert "tests.support.app.tasks.add(a=123, b=4) on default" in line
    assert len(json.loads(pgqueue("list", "--search", "123", "--search", "4", "--json"))) == 2


@pytest.mark.parametrize(
    "texts", [["invoice <ann@example.com>"], ["Order 12 <ann@example.com>"], ["Invoice", "<ann@example.com>"]]
)
def test_a_word_that_narrows_a_search_is_not_taken_for_the_name_in_an_address(pgqueue, texts):
    wanted = add.enqueue("Ann <ann@example.com>", "Invoice for order 12").job_id
    add.enqueue("Ann <ann@example.com>", "Welcome")

    pgqueue("cancel", *(f"--search={text}" for text in texts))

    assert [job.pk for job in Job.objects.filter(status="cancelled")] == [wanted]


@pytest.mark.parametrize("text", ["Invoice <ann@example.com>", '"for order" <ann@example.com>', "<ann@example.com>"])
@pytest.mark.parametrize("command", [["cancel"], ["prune", "--status=cancelled", "--older-than=0"]], ids=str)
def test_a_command_that_changes_jobs_refuses_what_may_be_a_name_and_an_address(pgqueue, command, text):
    wanted = add.enqueue("ann@example.com", "Invoice for order 12").job_id
    other = add.enqueue("ann@example.com", "Welcome").job_id

    with pytest.raises(CommandError, match=r"ambiguous.*Search for ann@example\.com without.*after the address"):
        pgqueue(*command, f"--search={text}")
    assert [job.status for job in Job.objects.all()] == ["pending"] * 2

    pgqueue("cancel", "--search=ann@example.com Invoice")
    assert dict(Job.objects.values_list("pk", "status")) == {wanted: "cancelled", other: "pending"}
    pgqueue("cancel", "--search=ann@example.com")
    assert row(other, "status") == ("cancelled",)


def test_an_expired_job_is_shown_as_expired_and_stays_cancelled_in_json(pgqueue):
    expired = make_job("cancelled", cancel_reason="expired", expires_at=NOON)
    make_job("cancelled")

    [document] = json.loads(pgqueue("list", "--status", "expired", "--json"))

    assert [line.split()[1] for line in pgqueue("list", "--status", "cancelled").splitlines()] == [
        "cancelled",
        "expired",
    ]
    assert " status  expired\n" in pgqueue("show", expired.pk)
    assert (document["id"], document["status"], document["cancel_reason"]) == (expired.pk, "cancelled", "expired")
    assert pgqueue("prune", "--status", "expired", "--older-than", "1s") == "1 expired job(s) deleted.\n"


@pytest.mark.parametrize(("other", "kept"), [("done", "cancelled"), ("cancelled", "done")])
def test_pruning_tells_expired_jobs_from_cancelled_ones(pgqueue, other, kept):
    make_job("cancelled", cancel_reason="expired", expires_at=NOON)
    jobs = {status: make_job(status) for status in ("done", "cancelled")}

    output = pgqueue("prune", "--status", f"expired,{other}", "--older-than", "1s")

    assert output == f"1 expired job(s) deleted.\n1 {other} job(s) deleted.\n"
    assert Job.objects.get() == jobs[kept]


def test_progress_metadata_and_log_lines_are_shown(pgqueue):
    progress = {"done": 30, "total": 120, "message": "Importing"}
    job = make_job("running", progress=progress, metadata={"tenant": "acme", "_private": "hidden"})
    make_attempt(job, log="INFO Reading\x1b line 7\nWARNING Skipping")

    text = pgqueue("show", job.pk)

    assert pgqueue("list").endswith(", 30 of 120 (25%): Importing\n")
    assert " progress  30 of 120 (25%): Importing\n" in text
    assert " metadata  {'tenant': 'acme'}\n" in text
    assert text.endswith("\nLog:\nINFO Reading\\x1b line 7\nWARNING Skipping\n")
    assert json.loads(pgqueue("list", "--json"))[0]["progress"] == progress


@pytest.mark.system
def test_secrets_are_masked_except_in_json(pgqueue):
    job_id = charge.using(job_key="pay-hunter2", metadata={"api_token": "t0ken"}).enqueue(7, "4111-1111", "hunter2").id
    run_jobs()
    Job.objects.get().failed_attempts.update(log="INFO Sending 4111-1111")

    texts = [pgqueue("list"), pgqueue("show", job_id), pgqueue("list", "--search", "hunter2")]
    document = pgqueue("show", job_id, "--json")
    pgqueue("edit", job_id, "--set", "password=swordfish", "--set", "card=5500-0000")
    texts += [pgqueue("list"), pgqueue("show", job_id)]

    assert "charge(order_id=7, card=********, password=********)" in texts[0]
    assert "ValueError: ******** and ******** were refused" in texts[1]
    assert "charge(order_id=7, card=********, password=********)" in texts[2]
    assert "The call was charge(order_id=7, card=********" in texts[4]
    assert [secret for secret in ("4111", "5500", "hunter2", "swordfish", "t0ken") if secret in "".join(texts)] == []
    assert json.loads(document)["args"] == [7, "4111-1111", "hunter2"]


@pytest.mark.parametrize("value", ["7", '["a"]', '{"done": "a", "total": 0}', "9" * 5_000], ids=name_of)
def test_any_json_in_a_row_can_be_listed_and_shown(pgqueue, value):
    job = make_job("running")
    columns = ("args", "kwargs", "arg_types", "metadata", "progress", "return_value", "return_types", "history")
    run_sql(f"UPDATE django_pgqueue_job SET {', '.join(f'{name} = %(value)s' for name in columns)}", {"value": value})

    assert "tasks.add(" in pgqueue("list")
    assert " call  add(" in pgqueue("show", job.pk)
    assert json.loads(pgqueue("list", "--json"))[0]["id"] == job.pk


def test_stats_by_task_sums_the_queues_and_puts_failing_tasks_first(pgqueue):
    assert pgqueue("stats", "--by-task").startswith("No attempts finished in the last hour.")
    counters = TaskCounters()
    for queue_name, path, done, retried in (
        ("default", "a.ok", 9, 0),
        ("default", "b.bad", 1, 1),
        ("slow", "b.bad", 2, 0),
    ):
        counts = counters.of(queue_name, path)
        counts.done, counts.retried, counts.expired = done, retried, 1
        counts.ran.observe(2.9)
    Figures.objects.create(tasks=json.loads(counters.to_json()))

    lines = pgqueue("stats", "--by-task").splitlines()
    document = json.loads(pgqueue("stats", "--by-task", "--json"))

    assert lines[3].split() == ["b.bad", *"0000", "3", "1", "0", "2", "0", "25.0%", "3", "s", "3", "s"]
    assert [(task["queue_names"], task["failure_rate"]) for task in document] == [
        (["default", "slow"], 0.25),
        (["default"], 0),
    ]
    assert "expired" in pgqueue("stats").splitlines()[3]


def test_doctor_as_json(pgqueue):
    enqueue(task_path="removed.task")

    [problem] = json.loads(pgqueue("doctor", "--tasks", "--json", code=1))

    assert problem.keys() == {"text", "kind", "severity", "problem", "remedy"}
    assert all(part in problem["text"] for part in (problem["severity"].upper(), problem["problem"], problem["remedy"]))


@pytest.mark.parametrize("is_terminal", [True, False])
def test_stats_refreshes_until_it_is_interrupted_and_clears_only_a_terminal(monkeypatch, is_terminal):
    monkeypatch.setattr(stats, "time", mock.Mock(**{"sleep.side_effect": [None, KeyboardInterrupt]}))
    output = StringIO()
    output.isatty = lambda: is_terminal

    for flags in ([], ["--watch"]):
        call_command("pgqueue", "stats", *flags, stdout=output)

    assert [output.getvalue().count(text) for text in ("upper bounds", stats.CLEAR)] == [3, 2 * is_terminal]


def test_stats_lists_tasks_and_marks_queues_that_are_stopped(pgqueue):
    for name in ("email", "slow"):
        append(queue_name=name, done=1)
    paused_queues.pause(connection, "default", "email", "ada")
    paused_queues.report_outage(connection, "default", "slow", "down")

    text = pgqueue("stats")

    assert [text.count(each) for each in ("email (paused)", "slow (outage)", "send_receipt")] == [1, 1, 2]
    assert json.loads(pgqueue("stats", "--json")).keys() == {"at", "queues", "tasks", "times"}


def test_stats_by_task_puts_slow_tasks_first_and_has_no_infinite_percentile(pgqueue):
    counters = TaskCounters()
    for path, seconds in (("a.quick", 0.1), ("b.slow", 1e7)):
        counters.of("default", path).done = 1
        counters.of("default", path).ran.observe(seconds)
    Figures.objects.create(tasks=json.loads(counters.to_json()))

    slow, quick = json.loads(pgqueue("stats", "--by-task", "--json"))

    assert slow["ran"] == {"count": 1, "mean": 1e7, "median": None, "p95": None}
    assert quick["ran"]["median"] >= 0.1 and quick["waited"]["count"] == 0


def test_show_has_the_dependencies_in_both_directions(pgqueue):
    job, parts = make_failed_dependencies()
    job.cancel()

    document = json.loads(pgqueue("show", job.pk, "--json"))

    assert document["dependencies"].items() >= {"total": 5, "done": 3, "ids": parts, "failed_ids": parts[3:]}.items()
    assert json.loads(pgqueue("show", parts[0], "--json"))["dependent_ids"] == [job.pk]
    assert "Dependencies: 3 of 5 done, 2 failed." in pgqueue("show", job.pk)


def test_show_has_a_refunded_attempt_without_a_traceback_and_the_call_before_an_edit(pgqueue):
    job = make_job(args=[1, 2])
    make_attempt(job, counted=False, traceback="")
    job.edit({"a": 5}, by="ada")

    text = pgqueue("show", job.pk)

    assert "(error, refunded)" in text and text.endswith("\nunplugged\n")
    assert re.search(r"\d{4} ada: Edited.* The call was .*1.*2", text)


@pytest.mark.system
def test_the_stack_of_a_job_that_is_not_running_is_an_error(pgqueue):
    with pytest.raises(CommandError, match="running"):
        pgqueue("stack", make_job().pk)


def test_workers_counts_only_running_jobs_and_includes_workers_of_early_releases(pgqueue):
    assert pgqueue("workers") == "No worker is running.\n"
    make_worker("web_1", backend=None)
    make_worker("elsewhere", backend="second")
    for status in ("running", "done"):
        make_job(status, claimed_by="web_1:7")

    assert [line.split()[:3] for line in pgqueue("workers").splitlines()[1:]] == [["web_1", "active", "1"]]


@pytest.mark.django_db(transaction=True)
def test_an_interrupted_action_says_how_many_jobs_it_has_changed(monkeypatch, capsys):
    make_jobs(3)
    monkeypatch.setattr(querysets, "BATCH_ROWS", 2)
    apply = mock.Mock(wraps=actions.apply, side_effect=[mock.DEFAULT, KeyboardInterrupt])
    monkeypatch.setattr(actions, "apply", apply)

    with pytest.raises((KeyboardInterrupt, SystemExit)):
        call_command("pgqueue", "hold", "--all")

    assert Job.objects.filter(status="held").count() == 2
    assert "stopped after it had changed or deleted 2 job(s)" in capsys.readouterr().err


def test_list_shows_the_progress_of_a_running_job_but_the_error_of_a_failed_one(pgqueue):
    for status in ("failed", "running"):
        make_job(status, progress={"done": 7, "total": None, "message": ""}, last_error="OSError", attempts=1)
    make_job()

    assert [line.partition(" attempt ")[2][6:] for line in pgqueue("list").splitlines()] == ["", ", 7", ": OSError"]
