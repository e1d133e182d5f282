"""A dry run and a confirmation page promise what the action then does."""

import json
import shlex
from datetime import timedelta

import pytest
from django.core.management import call_command
from django.utils import timezone

from django_pgqueue.models import Job
from django_pgqueue.problems import find_problems
from tests.support.admin.pages import messages_of, run_action
from tests.support.jobs import make_attempt, make_job

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("in_english")]


@pytest.fixture(autouse=True)
def _jobs():
    for status in ("failed", "cancelled", "done"):
        for job_key in (None, "held", "repeated", "repeated", "repeated"):
            make_job(status, job_key=job_key, args=[1, 2])
    make_job(job_key="held", queue_name="email")
    make_job(available_at=timezone.now() + timedelta(hours=1))
    make_job("blocked", lane="order:7")
    make_job("running")
    make_job("held")


@pytest.mark.parametrize(
    "words",
    [
        *("requeue", "requeue --limit 2", "edit --set a=3", "run-now", "run-again", "hold", "unhold", "start-anyway"),
        *("move --to-queue email", "move --to-priority 5", "cancel", "discard"),
    ],
)
def test_dry_run_reports_the_same_and_changes_nothing(pgqueue, words):
    before = list(Job.objects.order_by("pk").values())

    promised = json.loads(pgqueue(*words.split(), "--all", "--json", "--dry-run"))

    assert list(Job.objects.order_by("pk").values()) == before
    assert promised["changed"] > 0
    assert promised == json.loads(pgqueue(*words.split(), "--all", "--json")) | {"dry_run": True}


def test_dry_run_of_prune(pgqueue):
    promised = pgqueue("prune", "--older-than", "1s", "--dry-run")

    assert promised == "Dry run, nothing was changed: 5 done job(s) deleted.\n"
    assert promised.endswith(pgqueue("prune", "--older-than", "1s"))


@pytest.mark.system
@pytest.mark.parametrize(("action", "count"), [("requeue", 2), ("run_again", 2), ("discard", 5), ("run_now", 1)])
def test_confirmation_promises_what_is_done(admin, action, count):
    promised = run_action(admin, action, Job(pk=0), select_across="1").context["changing"]

    response = run_action(admin, action, Job(pk=0), select_across="1", confirmed="yes")

    assert promised == int(messages_of(response)[0][1].split()[0]) == count


@pytest.mark.parametrize("words", ["--error KeyError", "--error builtins.KeyError", "--fingerprint b-503"])
def test_dead_letters_are_selected_by_their_last_error(pgqueue, words):
    chosen, other = Job.objects.filter(status="failed")[:2]
    for job, versions in ((chosen, (1, 2)), (other, (2, 1))):
        make_attempt(job, versions[0])
        make_attempt(job, versions[1], error_class="builtins.KeyError", fingerprint="b-503")

    assert pgqueue("discard", *words.split()) == "1 discarded\n"
    assert not Job.objects.filter(pk=chosen.pk).exists()


def test_suggested_command_requeues_only_its_cause():
    Job.objects.all().delete()
    jobs = {status: make_job("failed", attempts=1) for status in (401, 503)}
    for status, job in jobs.items():
        make_attempt(job, error_class="requests.HTTPError", fingerprint=f"a-{status}", ended_at=timezone.now())
    [problem] = [each for each in find_problems() if "HTTPError (503)" in each.text]

    call_command(*shlex.split(problem.command)[1:])

    assert list(Job.objects.filter(status="pending")) == [jobs[503]]
