"""
Actions, commands and the admin find the jobs that plain Django finds, in random tables and for random filters.

The steps are so small that 150 jobs reach every way of reading them. Each seed gives one table and several requests.
Set ``FINDING_SEEDS=1000`` to try more seeds, and repeat a failure by the ID of its test.
"""

import json
import os
from contextlib import contextmanager, suppress
from io import StringIO
from random import Random
from urllib.parse import urlencode

import pytest
from django.contrib.admin import site
from django.core.management import call_command
from django.db import transaction
from django.db.models import Count, Q
from django.utils import timezone

from django_pgqueue.models import Job, JobQuerySet
from tests.models.random_jobs import ERRORS, HOUR, PATHS, STATUSES, Querysets, fill_table
from tests.support.admin.pages import LIST

FAST_SEEDS = 2
SEEDS = [
    pytest.param(seed, marks=[] if seed < FAST_SEEDS else [pytest.mark.system])
    for seed in range(int(os.environ.get("FINDING_SEEDS", "16")))
]

pytestmark = pytest.mark.django_db

WAITING = {"pending", "blocked", "held"}
# The statuses to which each action applies, and its arguments.
ACTIONS = {
    "cancel": (WAITING | {"running"}, {}),
    "discard": ({"failed"}, {}),
    "edit": (WAITING, {"args": ["white"]}),
    "edit_and_requeue": ({"failed", "cancelled"}, {"args": ["white"]}),
    "hold": ({"pending", "blocked"}, {}),
    "move": (WAITING, {"queue_name": "slow"}),
    "prune": ({"done"}, {"older_than": "9h"}),
    "requeue": ({"failed", "cancelled"}, {}),
    "reschedule": (WAITING, {"when": "2h"}),
    "run_again": ({"done"}, {}),
    "run_now": ({"pending", "blocked"}, {}),
    "start_anyway": ({"blocked"}, {}),
    "unhold": ({"held"}, {}),
}
ACTIONS_WITHOUT_ARGUMENTS = [name for name, (_, arguments) in ACTIONS.items() if not arguments]

STATUS_FILTERS = [*STATUSES, "done", "scheduled", "retrying", "expired"]
SEARCHES = {
    "green": lambda job: job.args == ["green"],
    "shop=2": lambda job: job.metadata == {"shop": 2},
    "key:k0": lambda job: job.job_key == "k0",
    "lane:g0": lambda job: job.lane == "g0",
    "mail": lambda job: job.task_path.endswith(".mail"),
}
# What the get_queryset() of a project's JobAdmin may do.
ADMIN_QUERYSETS = {
    "all": lambda jobs: jobs,
    "filter": lambda jobs: jobs.filter(Q(priority=0) | Q(status="failed")),
    "exclude": lambda jobs: jobs.exclude(task_path=PATHS[0]).exclude(status="cancelled"),
    "tasks": lambda jobs: jobs.filter(task_path__in=PATHS[:3]),
    "subquery": lambda jobs: jobs.filter(pk__in=Job.objects.filter(failed_attempts__fingerprint="OSError")),
    "distinct": lambda jobs: jobs.filter(failed_attempts__fingerprint="OSError").distinct(),
    "aggregate": lambda jobs: jobs.annotate(errors=Count("failed_attempts")).filter(errors__lt=2),
    "prefetch": lambda jobs: jobs.prefetch_related("failed_attempts"),
}


def shrink_steps(monkeypatch, random):
    """Choose the sizes of steps, and let some large reads time out. Nothing else here uses a private name."""

    def sometimes_time_out(using, read):
        return None if timeouts.random() < timeout_rate else read()

    timeouts, timeout_rate = Random(random.random()), random.choice([0, 0, 0.25])
    counted_rows = random.choice([3, 9, 10_000, 10_000, 10_000])
    for name, values in {
        "models.querysets.BATCH_ROWS": [2, 3, 5, 1000],
        "models.search.BATCH_ROWS": [3, 1000],
        "models.finding.table.SLICE_ROWS": [4, 7, 20, 50_000],
        "models.finding.lists.STEP_ROWS": [2, 5, 11],
        "models.finding.reader.MAX_KEPT_IDS": [1, 4, 12, 100_000],
        "models.finding.strategies.MAX_TASKS": [2, 50],
        "models.finding.reader.unless_timed_out": [sometimes_time_out],
        "models.finding.actions.unless_timed_out": [sometimes_time_out],
        "admin.job_search.SEARCH_SECONDS": [0, 0, 3600],
        "admin.changelist.ERROR_COUNT_SECONDS": [0, 3600],
        "admin.job_search.ACTION_SEARCH_SECONDS": [3600],
        "admin.changelist.COUNTED_ROWS": [counted_rows],
        "admin.changelist.CappedPaginator.limit": [counted_rows],
    }.items():
        monkeypatch.setattr(f"django_pgqueue.{name}", random.choice(values))


@pytest.fixture(params=SEEDS)
def random(request):
    return Random(f"{request.node.originalname} {request.param}")


@pytest.fixture
def jobs(random):
    return fill_table(random)


def test_every_action_is_listed():
    assert set(ACTIONS) == {name for name, each in vars(JobQuerySet).items() if getattr(each, "alters_data", False)}


def test_an_action_changes_the_jobs_of_its_queryset(jobs, random, monkeypatch):
    for name, (_, arguments) in [*ACTIONS.items()] * 2:
        shrink_steps(monkeypatch, random)
        queryset = Querysets(random, ids_of(jobs)).draw()
        ids = {row["pk"] if isinstance(row, dict) else row.pk for row in queryset.all()}
        expected = ids_of(job for job in jobs if job.pk in ids and applies(name, job))
        is_dry_run = random.random() < 0.2
        print(name, f"{is_dry_run=}", queryset.query.where)

        with undoing_changes() as changed:
            try:
                result = getattr(queryset.dry_run() if is_dry_run else queryset, name)(**arguments)
            except ValueError as error:
                assert "requeue" in name and "include cancelled ones" in str(error)
                result = None

        if result is None:
            assert changed == [] and any(job.status == "cancelled" for job in jobs if job.pk in ids)
            continue
        assert changed == ([] if is_dry_run else expected)
        if name == "prune":
            assert result == len(expected)
        else:
            assert (result.changed, result.skipped) == (len(expected), len(ids) - len(expected))


def test_the_list_command_prints_the_newest_matches(jobs, random, monkeypatch):
    for _ in range(12):
        shrink_steps(monkeypatch, random)
        flags, matches = draw_flags(random, jobs)
        limit = random.choice([1, 3, 20, 999])

        rows = pgqueue("list", f"--limit={limit}", *flags)

        assert [row["id"] for row in rows] == ids_of(matches)[:limit]


def test_a_command_changes_the_jobs_that_match_its_flags(jobs, random, monkeypatch):
    for name in [*ACTIONS_WITHOUT_ARGUMENTS, "move", "prune", "reschedule"]:
        shrink_steps(monkeypatch, random)
        flags, matches = draw_flags(random, jobs, with_status=name != "prune")
        names_cancelled = any(flag.startswith("--status") for flag in flags)
        if name == "prune":
            flags += ["--older-than=9h"]
        elif random.random() < 0.3:
            named = random.sample(ids_of(jobs), 60)
            flags, matches = [*map(str, named), *flags], [job for job in matches if job.pk in named]
            names_cancelled = True
        else:
            flags += ["--all"]
        flags += {"move": ["--to-queue=slow"], "reschedule": ["--to=2h"]}.get(name, [])

        with undoing_changes() as changed:
            pgqueue(name.replace("_", "-"), *flags)

        assert changed == ids_of(job for job in matches if applies(name, job, names_cancelled))


def test_the_admin_lists_each_match_once(jobs, random, monkeypatch, admin):
    for _ in range(2):
        shrink_steps(monkeypatch, random)
        query, matches = draw_admin_list(random, jobs, monkeypatch)

        listed, is_capped = read_admin_list(admin, query)

        assert sorted(listed, reverse=True) == ids_of(job for job in matches if job.pk in listed or not is_capped)


def test_an_admin_action_changes_all_matches_or_the_selected_ones(jobs, random, monkeypatch, admin):
    for name in random.sample(ACTIONS_WITHOUT_ARGUMENTS, 3):
        shrink_steps(monkeypatch, random)
        query, matches = draw_admin_list(random, jobs, monkeypatch)
        query = random.choice([query, continuation(admin.get(LIST + query).context_data["cl"]) or query])
        selects_all = random.random() < 0.7
        selected = matches if selects_all else matches[::2]
        form = {"action": name, "select_across": int(selects_all), "_selected_action": ids_of(selected) or [0]}
        print(name, query, f"{selects_all=}")

        with undoing_changes() as changed:
            admin.post(LIST + query, form | {"confirmed": "yes"})

        names_cancelled = "status=" in query or not selects_all
        assert changed == ids_of(job for job in selected if applies(name, job, names_cancelled))


# What should be found


def ids_of(jobs):
    return [job.pk for job in jobs]


def applies(action, job, names_cancelled=True):
    if job.status == "cancelled" and not names_cancelled:
        return False
    if action == "prune" and job.finished_at and job.finished_at > timezone.now() - 9 * HOUR:
        return False
    if action == "run_now" and job.available_at < timezone.now():
        return False
    if action == "reschedule" and job.status == "blocked":  # It must not have joined its order.
        return job.lane_state == "scheduled" and job.available_at > timezone.now()
    return job.status in ACTIONS[action][0]


def has_status(job, name):
    is_due_later = job.status in ("pending", "blocked") and job.available_at > timezone.now()
    return {
        "scheduled": is_due_later and job.attempts == 0,
        "retrying": is_due_later and job.attempts > 0,
        "expired": job.cancel_reason == "expired",
    }.get(name, job.status == name)


def has_last_error(job, name):
    attempts = sorted(job.failed_attempts.all(), key=lambda attempt: attempt.claim_version)
    return name == (attempts[-1].fingerprint if attempts else "unknown")


def draw_flags(random, jobs, with_status=True):
    """Return the flags of a command, and those of *jobs* that match them."""
    flags, matches = [], [job for job in jobs if job.backend == "default"]
    for flag, values, most, is_match in [
        *[("status", STATUS_FILTERS, 3, has_status)] * with_status,
        ("task", PATHS, 3, lambda job, path: job.task_path == path),
        ("queue", ["email"], 1, lambda job, name: job.queue_name == name),
        ("search", [*SEARCHES], 1, lambda job, text: SEARCHES[text](job)),
        (random.choice(["error", "fingerprint"]), ERRORS, 1, has_last_error),
    ]:
        if random.random() < 0.3:
            chosen = random.sample(values, random.randint(1, most))
            flags += [f"--{flag}={value}" for value in chosen]
            matches = [job for job in matches if any(is_match(job, value) for value in chosen)]
    return flags, matches


def draw_admin_list(random, jobs, monkeypatch):
    """Customize the admin. Return the query string of a list, and those of *jobs* that belong in it."""
    shape = random.choice(["all", "all", *ADMIN_QUERYSETS])
    visible = ADMIN_QUERYSETS[shape](Job.objects.using("default").order_by("-id"))
    monkeypatch.setattr(type(site.get_model_admin(Job)), "get_queryset", lambda self, request: visible.all())
    monkeypatch.setattr(type(site.get_model_admin(Job)), "list_per_page", random.choice([40, 200, 200]))
    visible_ids = set(ids_of(visible.all()))

    def day_of(job):
        return timezone.localdate(job.created_at).isoformat()

    query, matches = {}, [job for job in jobs if job.pk in visible_ids]
    for name, values, chance, is_match in [
        ("status", STATUS_FILTERS, 0.4, has_status),
        ("task", PATHS, 0.5, lambda job, path: job.task_path == path),
        ("queue", ["email"], 0.2, lambda job, name: job.queue_name == name),
        ("q", [*SEARCHES], 0.5, lambda job, text: SEARCHES[text](job)),
        (
            "fingerprint",
            [*ERRORS, "unknown"],
            0.2,
            lambda job, name: job.status == "failed" and has_last_error(job, name),
        ),
        ("from", [day_of(jobs[100])], 0.1, lambda job, day: day_of(job) >= day),
        ("to", [day_of(jobs[50])], 0.2, lambda job, day: day_of(job) <= day),
        ("everywhere", ["1"], 0.1, lambda job, value: True),
        ("o", ["8", "-6.8"], 0.25, lambda job, order: True),
    ]:
        # Dead letters are filtered by the day on which they failed.
        if random.random() < chance and not (name in ("from", "to") and query.get("status") == "failed"):
            query[name] = random.choice(values)
            matches = [job for job in matches if is_match(job, query[name])]
    print(shape, query)
    return f"?{urlencode(query)}", matches


# What is found


@contextmanager
def undoing_changes():
    """Yield a list that, after the block, has the IDs of the jobs that it changed or deleted, newest first."""

    def read():
        return {pk: rest for pk, *rest in Job.objects.order_by("-pk").values_list("pk", "status", "history")}

    changed = []
    with transaction.atomic():
        before = read()
        yield changed
        after = read()
        transaction.set_rollback(True)
    changed += [pk for pk in before if before[pk] != after.get(pk)]


def pgqueue(*arguments):
    print(*arguments)
    output = StringIO()
    with suppress(SystemExit):  # Some of the named jobs were skipped.
        call_command("pgqueue", *arguments, "--json", stdout=output, stderr=StringIO())
    return json.loads(output.getvalue())


def continuation(changelist):
    """Return the query string with which the page offers to search on, if it does."""
    return (changelist.partial_search() or {}).get("url")


def read_admin_list(client, query):
    """Read all pages of a list and of its continuations. Return the IDs, and whether the last count was capped."""
    listed = []
    while query:
        changelist = client.get(LIST + query).context_data["cl"]
        notice = changelist.partial_search()
        if not notice or notice.get("is_timed"):  # Otherwise, the continuation starts over.
            listed += ids_of(changelist.result_list)
            for number in changelist.paginator.page_range[1:]:
                page = client.get(LIST + changelist.get_query_string({"p": number}))
                listed += ids_of(page.context_data["cl"].result_list)
        query = continuation(changelist)
    return listed, not notice and changelist.paginator.count >= changelist.paginator.limit
