"""
Check all features of jobs with keys together against `keys_model`: safety, liveness and the reported statistics.

The tables are in a separate schema whose clock only moves when the test advances it. The repair routine doesn't run.
Set ``MODEL_MINUTES=20`` to generate new examples for 20 minutes.
"""

import os
import time
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from django.core.management import call_command
from django.db.migrations.executor import MigrationExecutor
from hypothesis import HealthCheck, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from django_pgqueue import JobKeyHeld, Task, registry
from django_pgqueue.core.outcomes import (
    Claim,
    ErrorRecord,
    Failed,
    Held,
    Released,
    Retried,
    Snoozed,
    Succeeded,
    outcome_for_error,
)
from django_pgqueue.db import outages, paused_queues
from django_pgqueue.exceptions import Unavailable
from django_pgqueue.models import Job
from tests.support.app import model_tasks
from tests.support.drivers import update_limits
from tests.support.helpers import backend, database_alias, here, sql
from tests.support.keys_model import LIVE, Kept, Model

pytestmark = pytest.mark.django_db(transaction=True)

ALIAS = "keys_model"
BEGINNING = 2_000_000_000.0
TICK = 0.125  # between two steps; exact as a float, and in the milliseconds of dumpdata
LEASE = 100
ERROR = ErrorRecord.plain(ValueError, "no")
TASKS = {name: task for name, task in vars(model_tasks).items() if isinstance(task, Task)}
DEPLOYS = {
    "limited": [{"max_running": 1}, {"max_running": 3}, {"max_running": None, "limit_key": None}],
    "rated": [{"rate_limit": limit} for limit in ("1/h", "1/m", "3/m", None)],
    "paced_step": [{"rate_limit": limit} for limit in ("1/h", "1/m", "3/m", None)],
    "plain": [{"max_running": 1}, {"rate_limit": "1/m"}],
}
MIXES = [
    ["step", "strict_step"],
    ["step", "strict_step", "put", "put_later"],
    ["paced_step"],
    ["limited"],
    ["rated"],
    ["plain", "limited_index"],
    ["price", "receipt", "invoice"],
    sorted(TASKS),
]

CLOCK_SQL = f"""
CREATE SCHEMA {ALIAS};
CREATE TABLE {ALIAS}.clock AS SELECT {BEGINNING}::float8 AS seconds;
""" + "".join(
    f"CREATE FUNCTION {ALIAS}.{name}() RETURNS timestamptz LANGUAGE sql STABLE AS"
    f" 'SELECT to_timestamp(seconds) FROM {ALIAS}.clock';"
    for name in ("clock_timestamp", "statement_timestamp", "now")
)
FUNCTIONS_SQL = (
    f"SELECT oid::regprocedure::text FROM pg_proc WHERE prosecdef AND pronamespace = '{ALIAS}'::regnamespace"
)
TABLES_SQL = f"SELECT tablename FROM pg_tables WHERE schemaname = '{ALIAS}' AND tablename LIKE 'django_pgqueue%%'"


@pytest.fixture
def connection(settings, tmp_path, monkeypatch):
    here(CLOCK_SQL)
    monkeypatch.chdir(tmp_path)
    try:
        with database_alias(ALIAS, options=f"-c search_path={ALIAS},pg_catalog") as connection:
            executor = MigrationExecutor(connection)
            executor.migrate(executor.loader.graph.leaf_nodes("django_pgqueue"))
            for (function,) in sql(connection, FUNCTIONS_SQL):
                sql(connection, f"ALTER FUNCTION {function} SET search_path = {ALIAS}, pg_catalog")
            settings.TASKS = {"default": backend(DATABASE=ALIAS)}
            yield connection
    finally:
        deploy(TASKS)
        here(f"SET client_min_messages = warning; DROP SCHEMA {ALIAS} CASCADE; RESET client_min_messages")


def deploy(tasks):
    vars(model_tasks).update(tasks)
    registry._found.clear()


picks = st.integers(0, 11)
queues = st.sampled_from(["a", "a", "b"])
calls = st.tuples(picks, queues, st.sampled_from([0, 0, 5]), st.sampled_from([0, 0, 0, 30]))
outcomes = st.sampled_from(["succeed", "succeed", "retry", "snooze", "fail", "hold", "release", "unreadable", "outage"])


def has(*statuses):
    return precondition(lambda self: self.model.having(*statuses))


class KeysMachine(RuleBasedStateMachine):
    def __init__(self, connection):
        super().__init__()
        self.connection = connection
        self.jobs = Job.objects.db_manager(ALIAS)
        self.model = Model(dict(TASKS), BEGINNING)
        self.claimed = {}  # the last claim of each job, by id
        self.pauses = set()  # (queue, by)
        self.versions = 0
        self.dumped_at = BEGINNING
        deploy(TASKS)
        self.empty_tables()
        self.wait(0)

    def empty_tables(self):
        tables = [table for (table,) in sql(self.connection, TABLES_SQL)]
        sql(self.connection, f"TRUNCATE {', '.join(tables)}")

    def wait(self, seconds):
        self.model.wait(seconds)
        sql(self.connection, "UPDATE clock SET seconds = %s", [self.model.now])

    def pick(self, number, *statuses):
        jobs = self.model.having(*statuses)
        return jobs[number % len(jobs)]

    # ---- callers

    @initialize(names=st.sampled_from(MIXES), some=st.lists(calls, min_size=2, max_size=5))
    def begin(self, names, some):
        self.names = names
        self.enqueue(some)

    @precondition(lambda self: len(self.model.having(*LIVE)) < 8)
    @rule(some=st.lists(calls, min_size=1, max_size=2))
    def enqueue(self, some):
        for number, queue, priority, delay in some:
            task = self.model.tasks[name := self.names[number % len(self.names)]]
            run_after = datetime.fromtimestamp(self.model.now + delay, UTC) if delay and not task.delay else None
            self.versions += 1
            job, is_new = self.model.enqueue(name, self.versions, queue, priority, delay)
            try:
                result = task.using(queue_name=queue, priority=priority, run_after=run_after).enqueue(self.versions)
            except JobKeyHeld:
                assert (is_new, task.if_exists) == (False, "error")
            else:
                job.id = job.id or int(result.id)
                assert (int(result.id), result.created) == (job.id, is_new)
            note(f"enqueued {job}")

    # ---- workers

    @has("waiting")
    @rule(served=st.sampled_from(["ab", "ab", "a", "b"]), limit=st.sampled_from([1, 2, 10]))
    def claim(self, served, limit):
        self.claim_from({*served} - {queue for queue, _ in self.pauses}, limit)

    @has("waiting")
    @rule(served=st.sampled_from(["ab", "a", "b"]))
    def idle(self, served):
        """A worker with free slots polls. Whatever the other queues do, it gets every job that could start."""
        served = {*served} - {queue for queue, _ in self.pauses}
        while True:
            has_claimed = self.claim_from(served, 100)
            could = self.startable(served)
            self.wait(1)
            if not self.claim_from(served, 100) and not has_claimed:
                assert not [job for job in self.startable(served) if job in could], "liveness: a slot idles"
                return

    @has("waiting", "running")
    @rule(kind=outcomes, delay=st.sampled_from([0, 30]))
    def run_one(self, kind, delay):
        self.claim_from({"a", "b"} - {queue for queue, _ in self.pauses}, 1)
        if self.model.having("running"):
            self.wait(TICK)
            self.end(-1, kind, delay)

    def startable(self, served):
        return [job for job in self.model.jobs if job.queue in served and self.model.could_start(job, is_strict=True)]

    def claim_from(self, served, limit):
        model = self.model
        claimed = self.jobs.claim("worker", limit, queue_names=sorted(served), lease_seconds=LEASE)
        by_id = {job.id: job for job in model.jobs}
        for row in claimed:
            note(f"claimed {by_id[row.id]}")
            assert row.queue_name in served
            assert model.could_start(by_id[row.id], is_strict=False), "safety: a job starts out of turn"
            model.start(by_id[row.id], LEASE)
            self.claimed[row.id] = row
        lowest = min(row.priority for row in claimed) if len(claimed) == limit else float("-inf")
        for job in self.startable(served):
            has_rivals = not model.is_ordered(job) and {each.queue for each in model.siblings(job, "waiting")} > {
                job.queue
            }
            assert has_rivals or job.priority <= lowest, f"liveness: {job} could start"
        return claimed

    @has("running")
    @rule(number=picks, kind=outcomes, delay=st.sampled_from([0, 30]))
    def end(self, number, kind, delay):
        model, job = self.model, self.pick(number, "running")
        row = self.claimed[job.id]
        claim = Claim(*row.claim)  # without its token, which dumpdata does not preserve
        if kind == "retry" and job.attempts == 3:
            kind = "fail"
        job.attempts -= kind in ("snooze", "hold", "release", "outage")
        job.claims -= kind in ("release", "outage") and job.claims == 1
        if kind in ("release", "unreadable"):
            model.refund(job.start)
        match kind:
            case "succeed":
                outcome = Succeeded(claim)
                model.leave(job, "done")
            case "retry" | "snooze":
                outcome = Retried(claim, delay, ERROR) if kind == "retry" else Snoozed(claim, delay)
                model.run_again(job, delay)
            case "fail" | "unreadable":
                outcome = Failed(claim, ERROR) if kind == "fail" else Failed(claim, ERROR, was_called=False)
                model.leave(job, "failed", stops_order=True)
            case "hold":
                outcome = Held(claim, "unknown effect")
                model.leave(job, "held", stops_order=True)
            case "release":
                outcome = Released(claim, delay)
                model.run_again(job, delay, is_released=True)
            case "outage":
                outcome = replace(
                    outcome_for_error(row, Unavailable(), None, None, list), claim=claim, delay_seconds=delay
                )
                model.run_again(job, delay, is_released=True)
                outages.report(self.connection, "default", job.queue, "unavailable")
                self.pauses.add((job.queue, paused_queues.BY_OUTAGE))

        assert self.jobs.settle([outcome]).finalized == [outcome]

    @precondition(lambda self: self.model.kept)
    @rule(has_started=st.booleans())
    def notice_cancellation(self, has_started):
        claim, kept = self.model.kept.popitem()
        if not has_started and kept.until > self.model.now:
            self.model.refund(kept.start)

        assert self.jobs.settle([Succeeded(claim) if has_started else Released(claim)]).lost

    @has("running")
    @rule()
    def crash(self):
        """The worker dies, and another one recovers its jobs when their leases have ended."""
        self.wait(LEASE + TICK)
        self.statistics_are_right()
        self.jobs.recover()
        available = dict(self.jobs.values_list("pk", "available_at"))  # the backoff is random
        for job in self.model.having("running"):
            if job.attempts == 3:
                self.model.leave(job, "failed", stops_order=True)
            else:
                delay = 16 * round((available[job.id].timestamp() - self.model.now) / 16) + 16
                self.jobs.filter(pk=job.id).update(available_at=datetime.fromtimestamp(self.model.now + delay, UTC))
                self.model.run_again(job, delay)

    # ---- operators

    @has("waiting")
    @rule(number=picks)
    def hold(self, number):
        job = self.pick(number, "waiting")
        self.model.leave(job, "held")

        assert self.jobs.filter(pk=job.id).hold()

    @has("held")
    @rule()
    def unhold(self):
        for job in self.model.having("held"):
            self.model.reactivate(job)

        assert self.jobs.unhold()

    @has(*LIVE)
    @rule(number=picks)
    def cancel(self, number):
        job = self.pick(number, *LIVE)
        if job.status == "running" and (lane := self.model.lane(job)):
            self.model.kept[Claim(*self.claimed[job.id].claim)] = Kept(lane, job.lease, job.start)
        self.model.leave(job, "cancelled")

        assert self.jobs.filter(pk=job.id).cancel()

    @has("failed", "cancelled")
    @rule(number=st.none() | picks)
    def requeue(self, number):
        jobs = (
            self.model.having("failed", "cancelled") if number is None else [self.pick(number, "failed", "cancelled")]
        )
        self.model.requeue(jobs)

        self.jobs.filter(pk__in=[job.id for job in jobs]).requeue()

        self.update_limits()

    @has("failed")
    @rule(number=picks)
    def discard(self, number):
        job = self.pick(number, "failed")
        self.model.jobs.remove(job)

        assert self.jobs.filter(pk=job.id).discard()

    @has("waiting")
    @rule(number=picks)
    def start_anyway(self, number):
        job = self.pick(number, "waiting")
        if self.jobs.filter(pk=job.id).start_anyway():
            job.is_forced, job.available = True, self.model.now
            self.model.overridden.add(self.model.lane(job))

    @rule(queue=st.sampled_from("ab"))
    def pause_or_resume(self, queue):
        if pauses := {pause for pause in self.pauses if pause[0] == queue}:
            paused_queues.resume(self.connection, "default", queue)
            self.pauses -= pauses
        else:
            paused_queues.pause(self.connection, "default", queue, "alice")
            self.pauses.add((queue, "alice"))

    @precondition(lambda self: DEPLOYS.keys() & self.names)
    @rule(number=picks, other=picks)
    def deploy_limits(self, number, other):
        names = sorted(DEPLOYS.keys() & self.names)
        name = names[number % len(names)]
        changes = [{}, *DEPLOYS[name]]
        note(f"deployed {name}: {changes[other % len(changes)]}")
        self.model.deploy(name, replace(TASKS[name], **changes[other % len(changes)]))
        deploy(self.model.tasks)

        self.update_limits()

    def update_limits(self):
        update_limits(ALIAS, list(self.jobs.values_list("pk", flat=True)))

    @precondition(lambda self: self.model.jobs and self.model.now > self.dumped_at + 15 * TICK)  # it is slow
    @rule()
    def dump_and_load(self):
        self.dumped_at = self.model.now
        [(sequence,)] = sql(self.connection, "SELECT nextval('django_pgqueue_job_id_seq')")
        call_command("dumpdata", "django_pgqueue", database=ALIAS, output="dump.json", verbosity=0)
        self.empty_tables()
        call_command("loaddata", "dump.json", database=ALIAS, verbosity=0)
        sql(self.connection, "SELECT setval('django_pgqueue_job_id_seq', %s)", [sequence])  # as pg_dump does

    @rule(seconds=st.sampled_from([10, 30, 60]))
    def let_time_pass(self, seconds):
        self.wait(seconds)

    # ---- after every step

    @invariant()
    def matches_the_model(self):
        self.wait(TICK)
        self.model.forget_overrides()
        self.rows_are_right()
        self.statistics_are_right()

    def rows_are_right(self):
        rows = {
            version: (job_id, "waiting" if status in ("pending", "blocked") else status, *others)
            for [version], job_id, status, *others in self.jobs.values_list(
                "args", "pk", "status", "queue_name", "priority", "attempts"
            )
        }
        for job in self.model.jobs:
            job.id = job.id or rows.get(job.version, [None])[0]  # a deferred call has become a job
        assert rows == {
            job.version: (job.id, job.status, job.queue, job.priority, job.attempts) for job in self.model.jobs
        }

    def statistics_are_right(self):
        """Until an ordered group is checked again, its next job may be counted in its previous next job's queue."""
        model = self.model
        reported = {queue.queue_name: queue for queue in self.jobs.stats().queues}
        due = [job for job in model.having("waiting") if job.available <= model.now]
        least = Counter(job.queue for job in due if model.could_start(job, is_strict=True, since_lease=model.now))
        unsure = [job for job in due if model.lane(job) in model.overridden or (model.is_ordered(job) and job.claims)]
        unsure += [job for job in due if job.was_head]
        total = sum(queue.due for queue in reported.values())
        spans_queues = len({job.queue for job in model.having("waiting") if model.is_ordered(job)}) > 1
        is_debounced = any(model.tasks[job.name].delay and job not in due for job in model.having("waiting"))
        if not unsure and not is_debounced:
            assert total == least.total(), "statistics: jobs that could run"
            assert spans_queues or least == Counter({name: queue.due for name, queue in reported.items()})
        assert Counter(job.queue for job in due) == Counter(
            {name: queue.due + queue.blocked for name, queue in reported.items()}
        ), "statistics: jobs that wait"
        assert {name for name, queue in reported.items() if queue.is_paused or queue.has_outage} == {
            queue for queue, _ in self.pauses
        }


def run(connection, examples, **changes):
    options = {"stateful_step_count": 50, "deadline": None, "database": None, "print_blob": True}
    run_state_machine_as_test(
        lambda: KeysMachine(connection),
        settings=settings(max_examples=examples, suppress_health_check=list(HealthCheck), **options, **changes),
    )


def test_jobs_with_keys_match_the_model(connection):
    until = time.monotonic() + 60 * float(os.environ.get("MODEL_MINUTES", "0"))
    run(connection, 16, derandomize=True)
    while time.monotonic() < until:
        run(connection, 50)
