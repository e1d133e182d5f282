"""The subcommands of ``manage.py pgqueue`` that reschedule, edit, repeat and move jobs, and drain workers."""

import json
from datetime import timedelta
from decimal import Decimal
from uuid import uuid4

import pytest
from django.core.management import CommandError
from django.utils import timezone

from django_pgqueue.management.subcommands.actions import JOB_ACTIONS
from django_pgqueue.models import Job, Worker
from django_pgqueue.testing import run_jobs
from tests.support.admin.pages import locked_elsewhere
from tests.support.app.admin_tasks import log_in
from tests.support.app.command_tasks import charge, invoice
from tests.support.app.tasks import add, nothing
from tests.support.app.worker_tasks import fail
from tests.support.helpers import backend, job_ids, row, second_connection, sql
from tests.support.jobs import make_job, make_jobs, primary_keys

pytestmark = pytest.mark.django_db

TOMORROW = timezone.now() + timedelta(days=1)


def dead_letter(*args, **kwargs):
    job_id = charge.enqueue(*args, **kwargs).job_id
    run_jobs()
    return job_id


REQUIRED = {"edit": "--set b=5", "edit-waiting": "--set b=5", "move": "--to-priority 0", "reschedule": "--to 2d"}


@pytest.mark.parametrize("name", JOB_ACTIONS)
def test_an_action_changes_jobs_in_each_of_its_statuses_and_records_the_operator(pgqueue, name):
    statuses = JOB_ACTIONS[name].from_statuses
    ids = [make_job(status, args=[1, 2], priority=5, available_at=TOMORROW).pk for status in statuses]
    words = [name, "--status", ",".join(statuses), "--json", "--by", "anna", *REQUIRED.get(name, "").split()]
    make_job("failed" if name == "run-again" else "done")
    before = list(Job.objects.order_by("pk").values())

    planned = json.loads(pgqueue(*words, "--dry-run"))
    assert list(Job.objects.order_by("pk").values()) == before
    done = json.loads(pgqueue(*words))

    assert [(each["verb"], each["changed"], each.get("dry_run")) for each in (planned, done)] == [
        (name, len(ids), True),
        (name, len(ids), None),
    ]
    assert done["skipped"] == 0
    operators = [job.history_entries[-1].by for job in Job.objects.filter(pk__in=ids)]
    assert operators == ([] if name == "discard" else ["anna"] * len(ids))


def test_run_now_keeps_attempts_and_is_recorded(pgqueue):
    retrying = make_job(args=[1, 2], attempts=2, available_at=TOMORROW)
    due = make_job(args=[1, 2])

    printed = pgqueue("run-now", f"#{retrying.pk}", due.pk, "--by", "anna", code=1)

    assert printed == "1 made due, 1 skipped (already due, or in another status)\n"
    assert len(run_jobs()) == 2
    assert row(retrying.pk, "attempts") == (3,)
    assert " anna: " in pgqueue("show", retrying.pk).partition("History:")[2]


def test_run_again_names_the_new_job(pgqueue):
    original = add.enqueue(1, 2).job_id
    run_jobs()

    printed = pgqueue("run-again", original, "--by", "anna")
    copy = Job.objects.get(status="pending")
    document = json.loads(pgqueue("run-again", original, "--json"))

    assert printed == f"1 repeated\nJob {original} is repeated as job {copy.pk}.\n"
    assert (copy.args, copy.history_entries[0].by) == ([1, 2], "anna")
    assert document["copies"] == {str(original): Job.objects.latest("pk").pk}


def test_move_changes_everything_that_matches(pgqueue):
    moved = add.enqueue_many([[1, 2]] * 2)
    other = nothing.enqueue().job_id

    assert pgqueue("move", "--task", "add", "--to-queue", "slow", "--to-priority", "-5") == "2 moved\n"

    assert [row(pk, "queue_name", "priority") for pk in (*moved, other)] == [("slow", -5), ("slow", -5), ("default", 0)]


def test_requeue_tries_a_few_then_spreads_the_rest(pgqueue):
    ids = primary_keys(make_jobs(6, "failed"))

    assert pgqueue("requeue", *ids, "--limit", "2") == "2 requeued\n"
    assert pgqueue("requeue", "--all", "--spread", "4h") == "4 requeued\n"

    hours = [round((job.available_at - timezone.now()) / timedelta(hours=1)) for job in Job.objects.order_by("pk")]
    assert hours == [0, 0, 0, 1, 2, 3]


def test_the_summary_accounts_for_each_id(pgqueue):
    make_job(job_key="taken")
    duplicate, other = make_job("failed", job_key="taken"), make_job("failed")

    assert pgqueue("requeue", 0, code=1) == "0 requeued, 1 not found\n"
    assert pgqueue("requeue", duplicate.pk, code=1) == "0 requeued, 1 skipped (an unfinished job has the same key)\n"
    assert pgqueue("requeue", other.pk, "--limit", "5") == "1 requeued\n"
    assert "New time" not in pgqueue("reschedule", duplicate.pk, "--to", "2h", code=1)


@pytest.mark.django_db(databases=["default", "other"])
def test_a_requeue_reads_dependencies_and_times_in_the_backends_database(pgqueue, settings):
    settings.TASKS = {"default": backend("default"), "second": backend("default", DATABASE="other")}
    dependency = make_job("cancelled", using="other", backend="second", available_at=TOMORROW)
    dependent = nothing.using(backend="second", depends_on=[dependency.pk]).enqueue()

    flags = ["--status", "cancelled", "--backend", "second", "--json", "--no-keep-time"]
    result = json.loads(pgqueue("requeue", "--dependencies-of", dependent.id, *flags))

    assert (result["changed"], result["brought_forward"]) == (1, 1)


def test_an_action_applies_to_the_matches_of_a_search(pgqueue):
    wanted, other = dead_letter(123, "card", "pass"), dead_letter(1234, "card", "pass")

    assert pgqueue("requeue", "--search", "order_id:123") == "1 requeued\n"

    assert [row(pk, "status")[0] for pk in (wanted, other)] == ["pending", "failed"]


@pytest.mark.parametrize(
    ("flags", "args", "kwargs"),
    [
        (["--set", "order_id=8", "--set", "postcode=12345"], [8, "card", "pass"], {"postcode": "12345"}),
        (["--set", "postcode:=null", "--set", 'order_id:="8"'], ["8", "card", "pass"], {"postcode": None}),
        (["--set", "order_id=8", "--set", " order_id =9"], [9, "card", "pass"], {"postcode": "01234"}),
        (["--args", "[1]", "--args", '["a", "b"]'], [1, "a", "b"], {"postcode": "01234"}),
        (["--kwargs", "{}"], [7, "card", "pass"], {}),
        (["--args", '[1, "a", "b"]', "--kwargs", "{}"], [1, "a", "b"], {}),
    ],
)
def test_edit_changes_arguments_and_requeues(pgqueue, flags, args, kwargs):
    job_id = dead_letter(7, "card", "pass", postcode="01234")

    assert pgqueue("edit", job_id, *flags) == "1 requeued\n"

    assert row(job_id, "status", "args", "kwargs") == ("pending", args, kwargs)


def test_edit_keeps_the_type_of_a_value(pgqueue):
    job_id = invoice.enqueue(uuid4(), Decimal("1.00")).id
    pgqueue("cancel", job_id)

    pgqueue("edit", job_id, "--set", "amount=19.90", "--set", "note=second try")

    assert run_jobs()[0].return_value.endswith("Decimal('19.90'), None, None, None, 'second try')")


def test_text_that_resembles_a_time_is_accepted_for_another_parameter(pgqueue):
    pgqueue("edit", dead_letter(7, "card", "pass"), "--set", "postcode=2090-01-05 18.30")

    assert (Job.objects.get().kwargs, pgqueue.errors) == ({"postcode": "2090-01-05 18.30"}, "")


def test_the_error_of_an_edit_quotes_no_secret(pgqueue):
    job_id = log_in.enqueue(uuid4(), "hunter2hunter2").id

    with pytest.raises(CommandError, match="not a valid uuid") as raised:
        pgqueue("edit-waiting", job_id, "--set", "user=hunter2hunter2")

    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["edit"], "Specify --set"),
        (["edit", "--set", "order_id"], "NAME=VALUE"),
        (["edit", "--set", "order_id=abc"], "For a string, write order_id:="),
        (["edit", "--set", "order=8"], "order"),
        (["edit", "--args", "[]"], "cannot be called with these arguments"),
        (["move"], "Specify --to-queue or --to-priority"),
        (["move", "--to-queue", "emial"], "Did you mean 'email'"),
        (["move", "--to-priority", "101"], "from -100 to 100"),
        (["move", "--to-priority", "-101"], "from -100 to 100"),
        (["edit", "--set", ":=1"], "NAME=VALUE"),
        (["edit", "--set", "postcode:=abc"], "not valid JSON"),
        (["edit", "--set", "postcode= [1"], "not valid JSON"),
        (["edit", "--set", "postcode={1"], "not valid JSON"),
        (["edit", "--kwargs", "[]"], "JSON object"),
        (["reschedule"], "required: --to"),
        (["requeue", "--limit", "0"], "--limit"),
        (["requeue", "--limit", ""], "must be an integer"),
    ],
)
def test_invalid_input_changes_nothing(pgqueue, arguments, message):
    job = make_job("failed", task_path=charge.module_path, args=[7, "card", "pass"])

    with pytest.raises(CommandError, match=message):
        pgqueue(*arguments, "--all")

    assert row(job.pk, "status", "args") == ("failed", [7, "card", "pass"])


@pytest.mark.django_db(transaction=True)
def test_a_locked_job_is_reported_as_busy(pgqueue):
    scheduled, failed = make_job(args=[1, 2], available_at=TOMORROW), make_job("failed", args=[1, 2])
    done = make_job("done", args=[1, 2])

    with locked_elsewhere(scheduled, failed, done):
        outputs = [
            pgqueue("run-now", scheduled.pk, code=1),
            pgqueue("move", scheduled.pk, "--to-priority", "1", code=1),
            pgqueue("edit", failed.pk, "--set", "a=3", code=1),
            pgqueue("requeue", failed.pk, "--spread", "1h", code=1),
            pgqueue("run-again", done.pk, code=1),
        ]

    assert [output for output in outputs if ", 1 busy (locked" not in output] == []


@pytest.mark.system
def test_show_counts_dependencies_and_suggests_a_command_that_requeues_the_failed_ones(pgqueue):
    failed = job_ids(fail.enqueue_many([["a"], ["b"]]))
    done = job_ids(nothing.enqueue_many([[]] * 21))
    unrelated = fail.enqueue("c").job_id
    callback = nothing.using(depends_on=[*failed, *done]).enqueue().job_id
    run_jobs()

    text = pgqueue("show", callback)
    suggested = text.partition("To requeue them, run: manage.py pgqueue ")[2].splitlines()[0]

    assert "21 of 23 done, 2 failed" in text
    assert f"Depends on: {', '.join(map(str, [*failed, *done[:18]]))}, …\n" in text
    assert f"Failed dependencies: {failed[0]}, {failed[1]}\n" in text
    assert f"Dependent jobs: {callback}\n" in pgqueue("show", done[0])
    assert pgqueue(*suggested.split()) == "2 requeued\n"
    assert [row(pk, "status")[0] for pk in (*failed, unrelated)] == ["pending", "pending", "failed"]
    pgqueue("cancel", callback)
    assert "Dependencies: 21 of 23 done.\n" in pgqueue("show", callback)


def make_worker(name, hostname="a", is_claiming=True):
    return Worker.objects.create(
        name=name,
        hostname=hostname,
        process_id=1,
        backend="default",
        queues="*",
        concurrency=4,
        is_claiming=is_claiming,
    )


def test_workers_are_drained_by_host_and_resumed_by_name(pgqueue):
    def states(*flags):
        return [worker["state"] for worker in json.loads(pgqueue("workers", *flags, "--json"))]

    for name in ("a:1", "a:2", "b:1"):
        make_worker(name, hostname=name[0])
    make_job("running", claimed_by="a:1:7:token")

    assert states("--drain", "a") == ["draining", "draining", "active"]
    Worker.objects.filter(hostname="a").update(is_claiming=False)
    assert states() == ["draining", "drained", "active"]
    assert pgqueue("workers", "--resume", "a:1").splitlines()[1].split() == ["a:1", "active", "1", "4", "*"]


def test_workers_as_json(pgqueue):
    make_worker("a:1")

    [worker] = json.loads(pgqueue("workers", "--json"))

    assert worker.pop("started_at") and worker.pop("seen_at")
    identity = {"name": "a:1", "hostname": "a", "process_id": 1}
    assert worker == identity | {"state": "active", "running": 0, "slots": 4, "queues": "*", "drained_at": None}


@pytest.mark.django_db(transaction=True)
def test_workers_that_cannot_be_drained_are_reported(pgqueue):
    locked = make_worker("web-1:1", "web-1")

    with second_connection() as other:
        sql(other, "BEGIN")
        sql(other, "SELECT 1 FROM django_pgqueue_worker WHERE id = %s FOR UPDATE", [locked.pk])
        with pytest.raises(CommandError, match=r"1 worker.s. not drained: busy"):
            pgqueue("workers", "--drain", "web-1")
    with pytest.raises(CommandError, match=r"no worker or host 'web1'. Did you mean 'web-1'"):
        pgqueue("workers", "--drain", "web1")

    assert not Worker.objects.exclude(drained_at=None).exists()


@pytest.mark.parametrize("words", [["requeue"], ["edit", "--set", "b=3"]], ids=["requeue", "edit"])
class TestJobsScheduledForLater:
    @pytest.fixture(autouse=True)
    def _jobs(self):
        self.later = make_job("cancelled", args=[1, 2], available_at=TOMORROW, job_key="later")
        self.retry = make_job("cancelled", args=[1, 2], available_at=TOMORROW, attempts=1)

    def test_the_default_lets_only_the_retry_run(self, pgqueue, words):
        assert "forward" not in pgqueue(*words, "--status=cancelled", "--dry-run", "--json")
        assert pgqueue(*words, "--status=cancelled") == "2 requeued\n"

        assert [result.job_id for result in run_jobs()] == [self.retry.pk]
        assert row(self.later.pk, "status", "available_at") == ("pending", TOMORROW)

    def test_no_keep_time_says_that_it_brings_them_forward(self, pgqueue, words):
        assert "Up to 1 job scheduled for later would be brought forward" in pgqueue(
            *words, "--status=cancelled", "--no-keep-time", "--dry-run"
        )
        assert "1 job scheduled for later was brought forward, because of --no-keep-time" in pgqueue(
            *words, "--status=cancelled", "--no-keep-time"
        )

        assert len(run_jobs()) == 2

    def test_json_has_the_count(self, pgqueue, words):
        assert json.loads(pgqueue(*words, "--status=cancelled", "--no-keep-time", "--json"))["brought_forward"] == 1

    def test_a_job_that_stays_cancelled_is_not_counted(self, pgqueue, words):
        make_job(job_key="later")

        assert "forward" not in pgqueue(*words, "--status=cancelled", "--no-keep-time")


def test_a_job_that_the_spread_delays_further_is_not_brought_forward(pgqueue):
    for _ in range(3):
        make_job("cancelled", available_at=TOMORROW)

    assert "2 jobs scheduled for later were brought forward" in pgqueue(
        "requeue", "--status=cancelled", "--no-keep-time", "--spread", "2d"
    )
