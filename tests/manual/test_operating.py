"""The procedures that need no separate project: erasing a person, renaming a task, and fixing jobs."""

import json
import re
import shlex
from datetime import timedelta
from unittest import mock

import pytest
from django.contrib import admin as django_admin
from django.core.management import CommandError
from psycopg.conninfo import make_conninfo

from django_pgqueue import once
from django_pgqueue.models import DeferredCall, Effect, Job, LaneCall, Schedule
from django_pgqueue.models.tables import queue_models
from django_pgqueue.testing import advance_time, run_jobs
from tests.support.admin.pages import OVERVIEW
from tests.support.app import tasks
from tests.support.database.rows import HOUR, ago, from_now
from tests.support.helpers import claim_one, run_sql
from tests.support.jobs import make_job
from tests.support.repository.documents import Procedure, block_with
from tests.support.repository.examples import PACKAGE
from tests.support.repository.examples import shop as shop

pytestmark = pytest.mark.django_db(transaction=True)

PERSONAL_TASKS = """
from django_pgqueue import task

@task(job_key="crm", if_exists="replace")
def copy_to_crm(customer_id, email): ...

@task(rate_limit="5/d", limit_key="mail:{email}")
def remind(customer_id, email): ...

@task(max_attempts=1)
def fail(customer_id, email):
    raise LookupError(email)
"""
ANN, JOANN = (42, "ann@example.com"), (421, "joann@example.com")


def type_commands(pgqueue, block):
    """Run the ``pgqueue`` commands of *block*, and return the output of each."""
    lines = block.replace("shop.tasks", f"{PACKAGE}.tasks").splitlines()
    return [pgqueue(*shlex.split(line, comments=True)[3:]) for line in lines]


def tables_that_mention(email):
    tables = [model._meta.db_table for model in queue_models()]
    pattern = rf"\m{re.escape(email)}"
    return {name for name in tables if run_sql(f"SELECT 1 FROM {name} AS row WHERE row::text ~ %s", [pattern])}


class TestErasing:
    document = "howto/erasure.md"
    given = (("tasks", PERSONAL_TASKS),)

    def erase(self, pgqueue):
        steps = Procedure(self.document, "Erase the jobs")
        exec(steps.code("Schedule.objects"), {})
        outputs = type_commands(pgqueue, steps.code("pgqueue cancel"))
        exec(steps.code("Effect.objects"), {})
        return outputs

    @pytest.mark.system
    def test_nothing_of_the_person_is_left_and_all_of_another(self, shop, pgqueue):
        for person in (ANN, JOANN):
            reminder = Job.objects.get(pk=shop.tasks.remind.enqueue(*person).job_id)
            shop.tasks.fail.enqueue(*person)
            run_jobs()  # Unlike a worker, it keeps no record of a start.
            LaneCall.objects.create(lane=reminder.lane, is_start=True, started_at=ago(0), due_at=from_now(HOUR))
            once(f"onboard:{person[0]}:account", str, person[1])
            Schedule.for_task(shop.tasks.fail, f"digest {person[0]}", "@daily", args=person).save()
            shop.tasks.fail.using(run_after="1d").enqueue(*person)
        shop.tasks.copy_to_crm.enqueue(*ANN)
        claim_one()
        shop.tasks.copy_to_crm.enqueue(*ANN)
        shop.tasks.remind.enqueue(*ANN)
        others = tables_that_mention(JOANN[1])
        assert tables_that_mention(ANN[1]) == {*others, DeferredCall._meta.db_table}

        cancelled, _, listed = self.erase(pgqueue)

        assert cancelled.startswith("4 cancelled") and "shop" not in listed
        assert (tables_that_mention(ANN[1]), tables_that_mention(JOANN[1])) == (set(), others)
        assert (Job.objects.count(), len(others)) == (3, 5)

    def test_the_preview_lists_only_the_persons_jobs_and_changes_none(self, shop, pgqueue):
        shop.tasks.fail.enqueue_many([ANN, JOANN])

        [listed] = type_commands(pgqueue, block_with(self.document, "--limit 1000").text)

        assert ANN[1] in listed and JOANN[1] not in listed
        assert Job.objects.filter(status="pending").count() == 2

    def test_the_deferred_call_of_another_person_still_runs(self, shop, pgqueue):
        shop.tasks.copy_to_crm.enqueue(*ANN)
        claim_one()
        shop.tasks.copy_to_crm.enqueue(*JOANN)

        self.erase(pgqueue)

        assert [tuple(result.args) for result in run_jobs()] == [JOANN]

    def test_cancelling_a_job_by_its_id_still_starts_its_deferred_call(self, shop, pgqueue):
        job_id = shop.tasks.copy_to_crm.enqueue(*ANN).job_id
        claim_one()
        shop.tasks.copy_to_crm.enqueue(*ANN)

        pgqueue("cancel", str(job_id))

        assert len(run_jobs()) == 1


class TestRenaming:
    document = "howto/rename-a-task.md"

    @pytest.fixture
    def old_and_new(self, shop):
        """The IDs of a job from before the rename and of one from after it."""
        old, new = (shop.tasks.send_confirmation.enqueue(number).job_id for number in (1, 2))
        Job.objects.filter(pk=old).update(task_path=f"{PACKAGE}.tasks.send_receipt")
        tasks.add.enqueue(1, 2)
        return old, new

    def test_the_alias_runs_the_old_jobs_which_the_command_lists(self, old_and_new, pgqueue):
        command = Procedure(self.document, "Rename or move a task").code("pgqueue list")

        [listed] = type_commands(pgqueue, f"{command.strip()} --json")

        assert [job["id"] for job in json.loads(listed)] == [old_and_new[0]]
        assert [result.status for result in run_jobs()] == ["SUCCESSFUL"] * 3

    def test_for_task_finds_the_jobs_of_both_names(self, shop, old_and_new):
        assert Job.objects.for_task(shop.tasks.send_receipt).cancel().changed == 2

        assert Job.objects.get(status="pending").task_path == tasks.add.module_path

    def test_the_commands_filter_finds_them(self, shop, old_and_new, pgqueue):
        assert pgqueue("cancel", "--task", shop.tasks.send_confirmation.module_path).startswith("2 cancelled")

    def test_the_admins_filter_finds_them(self, shop, old_and_new, admin):
        response = admin.get(f"{OVERVIEW}job/", {"task": shop.tasks.send_confirmation.module_path})

        assert {job.pk for job in response.context["cl"].result_list} == {*old_and_new}


class TestFixingJobs:
    page = "howto/fix-jobs.md"
    given = (("tasks", "from django_pgqueue import task\n\n@task\ndef send_receipt(order_id): ..."),)

    def run(self, words, names):
        exec(block_with(self.page, words).text.replace("shop.tasks.send_receipt", tasks.add.module_path), names)

    def dead_letters(self, count):
        return [make_job("failed", task_path=tasks.add.module_path, args=[1, 2]) for _ in range(count)]

    def test_dead_letters_are_requeued(self):
        self.dead_letters(2)

        self.run("dry_run()", {})

        assert [result.return_value for result in run_jobs()] == [3, 3]

    def test_ten_are_requeued_at_once_and_the_rest_over_an_hour(self):
        names = {}
        self.run("dry_run()", names)
        self.dead_letters(13)

        self.run("spread=", names)

        assert (len(run_jobs()), len(advance_time("1h"))) == (11, 2)

    def test_an_argument_is_corrected(self, shop):
        make_job("failed", id=17, task_path=shop.tasks.send_receipt.module_path, args=[123])

        self.run("edit_and_requeue", {"Job": Job})

        assert Job.objects.values_list("status", "args").get() == ("pending", [124])

    def test_waiting_jobs_are_moved(self):
        tasks.add.using(run_after=timedelta(days=1)).enqueue(1, 2)

        self.run(".move(", {"Job": Job})

        assert Job.objects.values_list("queue_name", "priority").get() == ("email", 10)

    def test_the_history_names_who_requeued_a_job(self, capsys):
        self.run("history_entries", {"job": self.dead_letters(1)[0]})

        assert " alice " in capsys.readouterr().out


@pytest.mark.system
def test_the_commands_for_troubleshooting_describe_a_job(pgqueue):
    make_job("failed", id=7312, task_path=tasks.refuse_order.module_path, args=[123])
    doctor, *commands, stack = block_with("operations/troubleshooting.md", "pgqueue stack").text.splitlines()

    *_, failed, found, shown = type_commands(pgqueue, "\n".join(commands))

    assert all("7312" in output for output in (failed, found, shown))
    assert "1 job failed permanently" in pgqueue(*doctor.split()[3:], code=1)
    with pytest.raises(CommandError, match="running"):
        type_commands(pgqueue, stack)


def test_a_model_can_be_taken_out_of_the_admin():
    with mock.patch.dict(django_admin.site._registry):
        exec(block_with("howto/customize-the-admin.md", "unregister(Effect)").text, {})

        assert not django_admin.site.is_registered(Effect)


@pytest.mark.parametrize(
    ("page", "words"), [("operations/failover.md", "target_session_attrs"), ("operations/tuning.md", "search_path")]
)
def test_a_snippet_for_the_database_keeps_the_projects_options(page, words):
    database = {"OPTIONS": {"sslmode": "verify-full"}}

    exec(block_with(page, words).text, {"DATABASES": {"default": database}})

    conninfo = make_conninfo(**database["OPTIONS"])  # libpq rejects an unknown parameter.
    assert "sslmode=verify-full" in conninfo and words in conninfo
