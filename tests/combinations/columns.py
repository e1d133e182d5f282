"""
The columns of the table: what must hold for a job. Each has the options of its task, and a check that gets the cell.

No check depends on how fast the workers are. To show that a job doesn't start, it waits until the job has either
started or been blocked or postponed.
"""

from collections.abc import Callable
from contextlib import contextmanager, nullcontext, suppress
from datetime import timedelta
from typing import Any, NamedTuple

from django.contrib.auth import get_user_model
from django.db import connection
from django.db.models.functions import Now
from django.test import Client
from django.utils import timezone

from django_pgqueue.exceptions import JobKeyHeld
from django_pgqueue.models import Job, JobAttempt, Schedule, TaskPause
from django_pgqueue.models.pauses import unacknowledged_workers
from tests.support.admin.pages import LIST, OVERVIEW, page_of, text_of, without_tags
from tests.support.app.models import Mark
from tests.support.helpers import run_sql, wait_until
from tests.support.projects.tenants import schema_context

from . import journal
from .cells import pgqueue

TENANT = "blue"
OTHER_QUEUE = "other"
HANDLER = "a task that records its call"  # `tasks` replaces this.


class Column(NamedTuple):
    """*accounts* has a letter for each call. Calls with the same letter have the same keys and the same person."""

    name: str
    check: Callable[[Any], None]
    options: dict[str, Any]
    accounts: str = "a"
    is_renamed: bool = False  # The workers have the task under a new name, and the web process uses the old one.

    @property
    def has_group(self):
        return bool(self.options.keys() & {"max_running", "rate_limit", "order_key"})


# ---- Limits and keys


def two_run_at_once(cell):
    _run_all(cell, at_first=2)

    assert cell.most_at_once(cell.calls) == 2, f"{cell.most_at_once(cell.calls)} ran at once"


def one_starts(cell):
    cell.prepare()

    cell.create(cell.calls)
    _wait_until_started_or_blocked(cell, cell.calls, at_least=1)

    assert len(cell.started) == 1, f"{len(cell.started)} started"


def one_of_each_account_runs_at_once(cell):
    _run_all(cell, at_first=2)

    *same, _ = cell.calls
    assert cell.most_at_once(same) == 1, f"{cell.most_at_once(same)} of one account ran at once"


def each_account_runs_in_order(cell):
    one_of_each_account_runs_at_once(cell)

    *same, other = cell.calls
    assert [name for name in cell.started if name != other.name] == [call.name for call in same]


def later_jobs_wait_for_a_dead_letter(cell):
    first, second = cell.calls
    cell.prepare()
    cell.create([first], "fail")
    dead_letter = cell.wait_for(first, status="failed")

    cell.create([second])
    _wait_until_started_or_blocked(cell, cell.calls, at_least=1)

    assert cell.started == [first.name]
    wait_until(dead_letter.discard, "the dead letter to be discarded")
    cell.wait_for(second, status="done")


def a_key_has_one_live_job(cell):
    holder, duplicate = cell.calls
    cell.prepare()

    cell.create([holder], "wait")
    cell.wait_for(holder, status="running")
    assert not cell.task.enqueue(*holder).created, "the job doesn't hold its key"

    journal.tell(duplicate.name, "wait")
    cell.task.enqueue(*duplicate)
    with suppress(JobKeyHeld):
        cell.create([duplicate], "wait")
    assert cell.jobs(duplicate).count() == 1, "a second job has the key"


def _run_all(cell, at_first):
    """Create all jobs, and end one at a time, whenever no other can start. *at_first* must run together."""
    cell.prepare()
    cell.create(cell.calls, "wait")
    for ended in range(len(cell.calls)):
        _wait_until_started_or_blocked(cell, cell.calls, at_least=max(at_first, ended + 1))
        journal.tell(name := cell.started[ended])
        cell.wait_for(next(call for call in cell.calls if call.name == name), status="done")


def _wait_until_started_or_blocked(cell, calls, at_least):
    """Wait until that is true of each of *calls*, and *at_least* so many have started."""

    def is_settled():
        blocked = cell.jobs(*calls).filter(status="blocked").values_list("args__0", flat=True)
        return len(cell.started) >= at_least and {call.name for call in calls} <= {*blocked, *cell.started}

    wait_until(is_settled, f"{at_least} jobs to start, and the others to be blocked")


# ---- Attempts


def it_times_out(cell):
    cell.prepare()

    cell.create(cell.calls, "wait")

    _wait_for_attempt(cell, cell.calls[0], outcome="timeout")
    wait_until(lambda: not cell.running, "the task to be interrupted")


def it_fails_after_three_attempts(cell):
    cell.prepare()

    cell.create(cell.calls, "raise")
    cell.wait_for(cell.calls[0], status="failed")

    assert len(cell.started) == 3, f"it had {len(cell.started)} attempts"


def the_error_decides_how_it_ends(cell):
    cancelled, failed = cell.calls
    cell.prepare()

    cell.create([cancelled], "raise_key_error")
    cell.create([failed], "raise_type_error")

    cell.wait_for(cancelled, status="cancelled", attempts=1)
    cell.wait_for(failed, status="failed", attempts=1)


def only_a_success_commits(cell):
    failing, succeeding = cell.calls
    cell.prepare()

    cell.create([failing], "write", "raise")
    cell.create([succeeding], "write")
    _wait_for_attempt(cell, failing, error_class__endswith="ValueError")
    cell.wait_for(succeeding, status="done")

    assert _written(cell) == [succeeding.name]


def the_handler_runs_after_the_last_attempt(cell):
    [call] = cell.calls
    cell.prepare()

    cell.create([call], "raise")
    cell.wait_for(call, status="failed")
    wait_until(lambda: call.name in cell.calls_with("handled"), "the handler to run")

    kinds = [kind for kind, name in journal.events(cell.name) if name == call.name]
    assert kinds[-2:] == ["end", "handled"] and kinds.count("handled") == 1, kinds


def _wait_for_attempt(cell, call, **conditions):
    attempts = JobAttempt.objects.filter(job__in=cell.jobs(call), **conditions)
    wait_until(attempts.exists, f"an attempt with {conditions}")


def _written(cell, tenant=None):
    with schema_context(tenant) if tenant else nullcontext():  # With persistent connections, there are no tenants.
        return list(Mark.objects.filter(note__startswith=f"{cell.name}.").values_list("note", flat=True))


# ---- Where and when it runs


def it_has_its_queue_and_priority(cell):
    cell.prepare()

    cell.create(cell.calls)
    job = cell.wait_for(cell.calls[0], status="done")

    assert (job.queue_name, job.priority) == (OTHER_QUEUE, 7)


def it_expires(cell):
    job = _finish_late(cell)

    assert (job.status, cell.started) == ("cancelled", [])


def it_does_not_expire(cell):
    assert _finish_late(cell).status == "done"


def it_waits_during_a_pause(cell):
    [call] = cell.calls
    cell.prepare()
    postponed = cell.jobs(call).filter(status="pending", available_at__gt=Now())

    with _paused(cell):
        cell.create([call])
        wait_until(lambda: postponed.exists() or cell.started, "the job to be postponed")
        assert not cell.started, "it started during the pause"

    cell.wait_for(call, status="done")


def both_names_share_the_limit(cell):
    old, new = cell.calls
    cell.prepare([old])
    journal.tell(new.name, "wait")
    cell.sibling("_renamed").enqueue(*new)
    wait_until(lambda: cell.started, "the job with the new name to start")

    cell.create([old])
    _wait_until_started_or_blocked(cell, cell.calls, at_least=1)
    journal.tell(new.name)
    cell.wait_for(old, status="done")

    assert cell.most_at_once(cell.calls) == 1, "the jobs of both names ran at once"


def it_runs_in_its_tenant(cell):
    _write_as_tenant(cell)

    assert (_written(cell, TENANT), _written(cell)) == ([cell.calls[0].name], [])


def it_runs_in_public(cell):
    _write_as_tenant(cell)

    assert (_written(cell, TENANT), _written(cell)) == ([], [cell.calls[0].name])


def _write_as_tenant(cell):
    """The project makes its call in the tenant's schema. Operators work in the public one."""
    with schema_context(TENANT):
        cell.prepare()
    with schema_context(TENANT) if cell.way.is_direct else nullcontext():
        cell.create(cell.calls, "write")
    cell.wait_for(cell.calls[0], status="done")


def _finish_late(cell):
    """Keep the job from starting until its task's expiry has passed. Return it once it has finished."""
    [call] = cell.calls
    cell.prepare()
    with _paused(cell):
        cell.create([call])
        cell.wait_for(call)
        expiry = timezone.now() + timedelta(seconds=cell.column.options["expires"])
        wait_until(lambda: timezone.now() > expiry, "the expiry")
    return cell.wait_for(call, finished_at__isnull=False)


@contextmanager
def _paused(cell):
    """Pause the task by the name that it has in the workers."""
    name = cell.way.name_for_commands(cell.sibling("_renamed") if cell.column.is_renamed else cell.task)
    pgqueue("pause-task", name)
    path = TaskPause.objects.get(task_path__endswith=name).task_path
    wait_until(lambda: not unacknowledged_workers("default", path), "the workers to see the pause")
    yield
    pgqueue("resume-task", name)


# ---- Privacy


def no_page_or_command_shows_a_secret(cell):
    [call] = cell.calls
    cell.prepare()
    cell.create([call], "raise")
    _wait_for_attempt(cell, call, error_class__endswith="ValueError")
    client = Client()
    client.force_login(get_user_model().objects.create_superuser(cell.name))

    jobs = Job.objects.filter(args__0__startswith=f"{cell.name}.")
    schedule_pages = [f"{OVERVIEW}schedule/{each.pk}/change/" for each in Schedule.objects.filter(name=call.name)]
    search = f"{LIST}?q={call.name}"
    texts = {page: text_of(client.get(page)) for page in [*map(page_of, jobs), *schedule_pages, search]}
    texts |= {f"pgqueue show {job.pk}": pgqueue("show", job.pk) for job in jobs}
    texts["pgqueue list"] = pgqueue("list", "--search", call.name)

    link = page_of(cell.jobs(call).get())
    assert link in texts[search]
    for place, text in texts.items():
        plain_text = without_tags(text)
        assert cell.name in plain_text, f"{place} doesn't show the call"
        for secret in (*call.secrets, *call.earlier.secrets):
            assert secret not in text and secret not in plain_text, f"{place} shows a secret"
    assert link not in text_of(client.get(LIST, {"q": call.card})), "the admin's search finds a secret"


def the_steps_of_the_manual_erase_a_person(cell):
    finished, only_prepared, of_somebody_else = cell.calls
    cell.prepare()
    cell.create([finished, of_somebody_else], "write")
    cell.wait_for(finished, status="done")
    cell.wait_for(of_somebody_else, status="done")
    assert _tables_with(finished.email)

    Schedule.objects.filter(name__in=[finished.name, only_prepared.name], fingerprint=None).delete()
    search = ("--search", f"email={finished.email}")
    pgqueue("cancel", *search)
    pgqueue("prune", *search, "--status", "done,failed,cancelled", "--older-than", "0s")

    left = _tables_with(finished.email) - {*cell.way.tables_with_code}
    assert not left, f"the address is still in {left}"
    assert cell.jobs(of_somebody_else).exists()


def _tables_with(text):
    return {
        table
        for table in connection.introspection.table_names()
        if run_sql(f"SELECT EXISTS (SELECT FROM {table} AS each WHERE strpos(each::text, %s) > 0)", [text])[0][0]
    }


COLUMNS = (
    Column("max_running", two_run_at_once, {"max_running": 2}, "abc"),
    Column("rate_limit", one_starts, {"rate_limit": "1/h"}, "abc"),
    Column("limit_key", one_of_each_account_runs_at_once, {"max_running": 1, "limit_key": "{account}"}, "aab"),
    Column("order_key", each_account_runs_in_order, {"order_key": "{account}"}, "aaab"),
    Column("on_failure", later_jobs_wait_for_a_dead_letter, {"order_key": "{account}", "on_failure": "wait"}, "aa"),
    Column("job_key", a_key_has_one_live_job, {"job_key": "{name}"}, "ab"),
    Column("timeout", it_times_out, {"timeout": 3, "max_attempts": 1}),
    Column("attempts", it_fails_after_three_attempts, {"max_attempts": 3, "backoff": 0}),
    Column("errors", the_error_decides_how_it_ends, {"cancel_on": KeyError, "fail_on": TypeError}, "ab"),
    Column("atomic", only_a_success_commits, {"atomic": True}, "ab"),
    Column(
        "on_dead_letter",
        the_handler_runs_after_the_last_attempt,
        {"on_dead_letter": HANDLER, "max_attempts": 2, "backoff": 0},
    ),
    Column("queue", it_has_its_queue_and_priority, {"queue_name": OTHER_QUEUE, "priority": 7}),
    Column("expires", it_expires, {"expires": 1}),
    Column("pause", it_waits_during_a_pause, {}),
    Column("rename", it_waits_during_a_pause, {}, is_renamed=True),
    Column("rename_and_limit", both_names_share_the_limit, {"max_running": 1}, "ab", is_renamed=True),
    Column("tenant", it_runs_in_its_tenant, {}),
    Column("masking", no_page_or_command_shows_a_secret, {}),
    Column("erasure", the_steps_of_the_manual_erase_a_person, {}, "aab"),
)
