"""``pgqueue prepare-staging``, and the other commands of the page on routine operations."""

import json
import shlex
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from django_pgqueue.models import DeferredCall, Job, Schedule
from tests.support.app import tasks
from tests.support.features.monitoring import findings
from tests.support.features.schedules import SchedulingWorker, make_schedule, make_tick
from tests.support.helpers import backend, claim_one, run_sql, second_connection, sql
from tests.support.jobs import make_job
from tests.support.repository.documents import DOCS, blocks

pytestmark = pytest.mark.django_db(transaction=True)


def prepare(*flags):
    call_command("pgqueue", "prepare-staging", "--json", *flags, stdout=(out := StringIO()), stderr=StringIO())
    [report] = json.loads(out.getvalue())
    return report["database"], report["cancelled"], report["disabled"]


def unfinished():
    jobs, schedules = Job.objects.filter(finished_at=None), Schedule.objects.filter(is_enabled=True)
    return jobs.count(), DeferredCall.objects.count(), schedules.count()


@pytest.fixture
def database():
    """A running job with a deferred call, an ordered group, a dependent job, a held job and a schedule."""
    keyed = tasks.add.using(job_key="k", if_exists="replace")
    keyed.enqueue(1, 1)
    claim_one()
    keyed.enqueue(2, 2)
    ordered = [tasks.add.using(order_key="o").enqueue(number, 0) for number in range(2)]
    tasks.add.using(depends_on=ordered).enqueue(3, 3)
    Job.objects.filter(pk=tasks.add.enqueue(4, 4).job_id).hold()
    Schedule.for_task(tasks.add, "nightly", "0 3 * * *", args=[1, 2]).save()
    return connection.settings_dict["NAME"]


def test_it_leaves_nothing_to_run(database, monkeypatch):
    monkeypatch.setattr("sys.stdin", StringIO(f"{database}\n"))

    assert prepare("--dry-run") == (database, 6, 1)
    assert unfinished() == (5, 1, 1)
    assert prepare() == (database, 6, 1)
    assert unfinished() == (0, 0, 0)


def test_it_says_what_it_will_change_and_records_the_operator(database, monkeypatch, pgqueue):
    make_schedule(is_enabled=False)
    monkeypatch.setattr("sys.stdin", StringIO(f" {database} \n"))
    assert json.loads(pgqueue("prepare-staging", "--dry-run", "--json"))[0]["dry_run"]

    pgqueue("prepare-staging", "--by", "anna")

    assert "cancels 6 job(s) and disables 1 schedule(s)" in pgqueue.errors and "Type the name" in pgqueue.errors
    assert Job.objects.earliest("pk").history_entries[-1].by == "anna"


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_it_changes_and_advises_only_the_backends_of_its_database(database, settings, pgqueue):
    statuses = ("done", "failed", "cancelled")
    settings.TASKS = {"default": backend(), **{status: backend(status, DATABASE="other") for status in statuses}}
    for status in statuses:
        make_job(status, using="other", backend=status)

    pgqueue("prepare-staging", "--noinput", "--backend", "done")

    assert unfinished() == (5, 1, 1)
    assert [line.split()[-1] for line in pgqueue.errors.splitlines() if "discard" in line] == ["failed", "cancelled"]


@pytest.mark.parametrize(
    "script",
    [
        "SELECT 1",
        "DELETE FROM django_pgqueue_job",
        "TRUNCATE django_pgqueue_job CASCADE",
        "TRUNCATE django_pgqueue_job RESTART IDENTITY CASCADE",
        "SET LOCAL session_replication_role = replica; DELETE FROM django_pgqueue_job",
    ],
)
def test_a_worker_on_the_copy_runs_nothing(database, make_driver, script):
    with SchedulingWorker("production", {}) as production:
        production.work()
    make_tick("nightly")
    run_sql(script)

    prepare("--noinput")

    assert unfinished() == (0, 0, 0)
    with SchedulingWorker("staging", {}) as staging:
        staging.work()
    driver = make_driver()
    driver.run_until(lambda: driver.ids_in_flight or driver.claimer.has_no_due_jobs)
    assert (driver.ids_in_flight, unfinished()) == (set(), (0, 0, 0))


def test_the_steps_that_it_names_leave_nothing_to_requeue(database, pgqueue):
    blocking = make_job("failed", lane="order:failed", lane_waits=True)
    tasks.add.using(depends_on=[blocking.pk]).enqueue(5, 5)
    pgqueue("prepare-staging", "--noinput")

    for step in pgqueue.errors.splitlines()[1:]:
        assert step.strip() in (DOCS / "operations/backups.md").read_text()
        pgqueue(*step.split()[2:])

    assert not Job.objects.exists() and "dead_letters" not in findings()
    pgqueue("prepare-staging", "--noinput")
    assert pgqueue.errors == ""


@pytest.mark.parametrize("answer", ["", "yes\n"])
def test_it_needs_the_name_of_the_database(database, monkeypatch, answer):
    monkeypatch.setattr("sys.stdin", StringIO(answer))

    with pytest.raises(CommandError, match="Nothing was changed"):
        prepare()

    assert unfinished() == (5, 1, 1)


def test_it_fails_if_a_job_is_left():
    tasks.add.enqueue(1, 2)

    with second_connection() as other, pytest.raises(CommandError, match="1 job"):
        sql(other, "BEGIN; SELECT FROM django_pgqueue_job FOR UPDATE")
        prepare("--noinput")


@pytest.mark.system
def test_the_commands_on_the_pages_work_and_uninstall_everything(monkeypatch):
    monkeypatch.setattr("sys.stdin", StringIO(f"{connection.settings_dict['NAME']}\n"))
    pages = [DOCS / f"operations/{name}.md" for name in ("pausing", "backups", "database", "upgrading")]
    commands = [block.text for page in pages for block in blocks(page, "sh") if "pip install" not in block.text]
    lines = "".join(commands).splitlines()
    tasks.add.enqueue(1, 2)

    try:
        for line in lines:
            call_command(
                *shlex.split(line.replace("shop.tasks.send_receipt", tasks.add.module_path), comments=True)[2:]
            )
        left = run_sql(
            "SELECT relname FROM pg_class WHERE relname LIKE '%pgqueue%'"
            " UNION SELECT proname FROM pg_proc WHERE proname LIKE '%pgqueue%'"
        )
    finally:
        call_command("migrate", verbosity=0)

    assert len(lines) == 15 and left == []
