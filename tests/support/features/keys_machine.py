"""
A state machine that checks keys, expiry, dependencies and all actions together against `keys_model`.

The tables are in a separate schema whose clock only moves when the test advances it. The repair routine doesn't run.
Cursors and batches are lowered to a few rows, so that small cases reach the code that large ones use.
"""

import math
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import astuple, replace
from datetime import UTC, datetime

import pytest
from django.core.management import call_command
from django.db import transaction
from django.db.migrations.executor import MigrationExecutor
from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from django_pgqueue import JobKeyHeld, Task, registry
from django_pgqueue.core.limits import OVERRIDE_RANK
from django_pgqueue.core.outcomes import (
    Cancelled,
    Claim,
    ErrorRecord,
    Expired,
    Failed,
    Held,
    Postponed,
    Released,
    Retried,
    Snoozed,
    Succeeded,
    outcome_for_error,
)
from django_pgqueue.db import effects, expiry, pruning, running
from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.db.dependencies import checks
from django_pgqueue.db.limits import admission
from django_pgqueue.exceptions import Unavailable
from django_pgqueue.execution.results import DependencyResults
from django_pgqueue.models import Job
from django_pgqueue.overrides import override_limit, reset_limit
from django_pgqueue.worker.maintenance import expirer, pruner, recovery
from django_pgqueue.worker.maintenance.admission_repair import AdmissionRepair
from tests.support.app import model_tasks
from tests.support.features.keys_model import LIVE, NEVER, UNSUCCESSFUL, Kept, Model, NewLimits
from tests.support.helpers import backend, database_alias, run_sql, sql
from tests.support.workers.drivers import update_limits
from tests.support.workers.maintenance import stepped_maintenance

ALIAS = "keys_model"
OTHER = "keys_model_other"  # the connection and the backend for transactions that stay open
BEGINNING = 2_000_000_000.0
TICK = 0.125  # between two steps; exact as a float, and in the milliseconds of dumpdata
LEASE = 100
UNSEEN_OVERRIDES_SQL = (
    f"SELECT id FROM django_pgqueue_lanecall WHERE rank = {OVERRIDE_RANK} AND due_at <= clock_timestamp()"
)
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
    ["step", "routed_step"],
    ["routed", "routed_receipt"],
    ["plain"],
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
def connection(settings, tmp_path, monkeypatch, clock):
    run_sql(CLOCK_SQL)
    monkeypatch.chdir(tmp_path)
    for name in ("FAN_OUT_SQL", "WINDOW_SQL"):  # so that a few dependencies take several checks
        assert str(checks.WINDOW_ROWS) in getattr(checks, name)
        monkeypatch.setattr(checks, name, getattr(checks, name).replace(str(checks.WINDOW_ROWS), "2"))
    for module, name in [(pruner, "PRUNE_ROWS"), (expirer, "BATCH_ROWS"), (recovery, "RECOVERY_ROWS")]:
        monkeypatch.setattr(module, name, 2)
    monkeypatch.setattr(pruning, "MAX_RELATED_ROWS", 2)
    monkeypatch.setattr(AdmissionRepair, "repair", lambda self: float("inf"))
    # Under enable_seqscan=off, reading the clock's table looks so expensive that PostgreSQL would compile the query.
    options = f"-c search_path={ALIAS},pg_catalog -c jit=off"
    try:
        with database_alias(ALIAS, options=options) as connection, database_alias(OTHER, options=options):
            executor = MigrationExecutor(connection)
            executor.migrate(executor.loader.graph.leaf_nodes("django_pgqueue"))
            for (function,) in sql(connection, FUNCTIONS_SQL):
                sql(connection, f"ALTER FUNCTION {function} SET search_path = {ALIAS}, pg_catalog")
            settings.TASKS = {"default": backend(DATABASE=ALIAS), OTHER: backend(DATABASE=OTHER)}
            yield connection
    finally:
        deploy(TASKS)
        run_sql(f"SET client_min_messages = warning; DROP SCHEMA {ALIAS} CASCADE; RESET client_min_messages")


def deploy(tasks):
    vars(model_tasks).update(tasks)
    registry._found.clear()


picks = st.integers(0, 11)
queues = st.sampled_from(["a", "a", "b"])
calls = st.tuples(
    picks, queues, st.sampled_from([0, 0, 5]), st.sampled_from([0, 0, 0, 30]), st.sampled_from([None] * 4 + [0.5, 40])
)
dependencies = st.tuples(st.lists(picks, min_size=1, max_size=4), st.sampled_from(["wait", "cancel", "run"]))
outcomes = st.sampled_from(
    ["succeed", "succeed", "retry", "snooze", "fail", "hold", "release", "unreadable", "outage", "cancel"]
)


def has(*statuses):
    return precondition(lambda self: self.model.having(*statuses))


may_depend = precondition(lambda self: self.has_dependencies and self.model.jobs and len(self.model.having(*LIVE)) < 10)


class KeysMachine(RuleBasedStateMachine):
    def __init__(self, connection):
        super().__init__()
        self.connection = connection
        self.jobs = Job.objects.db_manager(ALIAS)
        self.model = Model(dict(TASKS), BEGINNING)
        self.claimed = {}  # the last claim of each job, by id
        self.pauses = set()  # (queue, by)
        self.paused_tasks = set()  # names
        self.versions = 0
        self.dumped_at = self.paused_at = self.task_paused_at = self.burst_at = BEGINNING
        self.uncommitted = None  # a dependent job
        self.open_transaction = ExitStack()
        deploy(TASKS)
        self.empty_tables()
        self.wait(0)

    def teardown(self):
        self.open_transaction.close()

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

    @initialize(
        names=st.sampled_from(MIXES),
        some=st.lists(calls, min_size=2, max_size=5),
        dependents=st.just([]) | st.lists(st.tuples(calls, dependencies), min_size=1, max_size=3),
        has_cursors=st.sampled_from([True, True, False]),
    )
    def begin(self, names, some, dependents, has_cursors):
        self.has_cursors = has_cursors
        self.names = names
        self.has_dependencies = bool(dependents)
        self.enqueue(some)
        for call, on in dependents:
            self.enqueue_dependent(call, on)

    @precondition(lambda self: len(self.model.having(*LIVE)) < 8)
    @rule(some=st.lists(calls, min_size=1, max_size=2))
    def enqueue(self, some):
        for call in some:
            self.enqueue_call(self.call(self.names, *call))

    def call(self, names, number, *options):
        self.versions += 1
        return self.model.call(names[number % len(names)], self.versions, *options)

    def dependent_call(self, call, on, *, may_have_job_key=False):
        numbers, policy = on
        names = [name for name in self.names if not TASKS[name].job_key]
        names += [name for name in self.names if may_have_job_key and name in ("receipt", "routed_receipt")]
        depends_on = dict.fromkeys(self.model.jobs[number % len(self.model.jobs)] for number in numbers)
        return self.call(names or ["plain"], *call, list(depends_on), policy)

    def send(self, call, backend="default"):
        task = self.model.tasks[call.name].using(queue_name=call.queue, priority=call.priority, backend=backend)
        if call.available > self.model.now and not task.delay:
            task = task.using(run_after=datetime.fromtimestamp(call.available, UTC))
        if call.expires < float("inf"):
            task = task.using(expires=call.expires - call.available)
        if call.depends_on:
            task = task.using(depends_on=[job.id for job in call.depends_on], on_dependency_failure=call.policy)
        return task.enqueue(call.version)

    def enqueue_call(self, call):
        try:
            result = self.send(call)
        except JobKeyHeld:
            assert (self.model.enqueue(call)[1], self.model.tasks[call.name].if_exists) == (False, "error")
        else:
            job, is_new = self.model.enqueue(call)
            job.id = job.id or result.job_id
            assert (result.job_id, result.created) == (job.id, is_new)
            note(f"enqueued {job}, which depends on {[each.id for each in job.depends_on]}")

    @may_depend
    @rule(call=calls, on=dependencies)
    def enqueue_dependent(self, call, on):
        call = self.dependent_call(call, on, may_have_job_key=True)
        key = self.model.job_key(call)
        if key and any(self.model.job_key(job) == key and job.status != "done" for job in call.depends_on):
            with pytest.raises(ValueError, match="same job key"):
                self.send(call)
        else:
            self.enqueue_call(call)

    @may_depend
    @precondition(lambda self: not self.uncommitted)
    @rule(call=calls, on=dependencies)
    def enqueue_dependent_without_commit(self, call, on):
        self.open_transaction.enter_context(transaction.atomic(using=OTHER))
        self.uncommitted = self.dependent_call(call, on)
        self.uncommitted.id = self.send(self.uncommitted, OTHER).job_id

    @precondition(lambda self: self.uncommitted)
    @rule(commits=st.sampled_from([True, True, True, False]))
    def end_transaction(self, commits):
        transaction.set_rollback(not commits, using=OTHER)
        self.open_transaction.close()
        self.model.jobs += [self.uncommitted] * commits
        self.uncommitted = None

    @may_depend
    @precondition(lambda self: not self.uncommitted and self.model.having(*LIVE))
    @rule(number=picks, call=calls, on=dependencies, succeeds=st.booleans())
    def depend_on_a_finishing_job(self, number, call, on, succeeds):
        """The job's end is committed only after its new dependent has been enqueued and checked."""
        job, jobs = self.pick(number, *LIVE), Job.objects.db_manager(OTHER)
        succeeds &= job.status == "running" and not self.model.is_overdue(job)
        with transaction.atomic(using=OTHER):
            if succeeds:
                assert jobs.settle([Succeeded(Claim(*self.claimed[job.id].claim))]).finalized
            else:
                assert jobs.filter(pk=job.id).cancel()
            self.enqueue_call(self.dependent_call(call, ([self.model.jobs.index(job), *on[0]], on[1])))
            self.claim_and_check(["none"], 1, locked=job)
        if succeeds:
            self.model.leave(job, "done")
        else:
            self.cancel_in_model(job)
        self.wait(TICK)
        self.check_dependencies()

    # ---- workers

    @has("dependent")
    @rule()
    def check_dependencies(self):
        self.claim_and_check(["none"], 1)

    def claim_and_check(self, queue_names, limit, locked=None):
        claimed = self.jobs.claim("worker", limit, queue_names=queue_names, lease_seconds=LEASE)
        if released := self.model.check_dependencies(locked):
            places = dict(self.jobs.values_list("pk", "lane_place"))  # those released together have no promised order
            for job in sorted(released, key=lambda job: places[job.id] or 0):
                job.place = next(self.model.places)
        if self.has_cursors:
            admission.set_cursors(self.connection, sorted({*filter(None, map(self.model.lane, self.model.jobs))}))
        return claimed

    @has("waiting", "dependent")
    @rule(served=st.sampled_from(["ab", "ab", "a", "b"]), limit=st.sampled_from([1, 2, 10]))
    def claim(self, served, limit):
        self.claim_from({*served} - {queue for queue, _ in self.pauses}, limit)

    @has("waiting", "dependent")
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

    @has("waiting", "dependent", "running")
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
        claimed = self.claim_and_check(sorted(served), limit)
        by_id = {job.id: job for job in model.jobs}
        for row in claimed:
            note(f"claimed {by_id[row.id]}")
            assert row.queue_name in served
            assert model.could_start(by_id[row.id], is_strict=False), "safety: a job starts out of turn"
            model.start(by_id[row.id], LEASE)
            self.claimed[row.id] = row
            self.dependencies_are_readable(by_id[row.id])
            assert not model.is_overdue(by_id[row.id]) or row.start_by <= time.monotonic(), "safety: it has expired"
        lowest = min(row.priority for row in claimed) if len(claimed) == limit else float("-inf")
        for job in self.startable(served):
            has_rivals = not model.is_ordered(job) and {each.queue for each in model.siblings(job, "waiting")} > {
                job.queue
            }
            assert has_rivals or job.priority <= lowest, f"liveness: {job} could start"
        return claimed

    def dependencies_are_readable(self, job):
        """Those that were discarded or pruned keep their outcome, and are marked."""
        if job.depends_on:
            results = DependencyResults(ALIAS, job.id, "default")
            assert {each.job_id: (each.status == "SUCCESSFUL", each.is_missing) for each in results} == {
                each.id: (each.status == "done", each not in self.model.jobs) for each in job.depends_on
            }

    @has("running")
    @rule(
        number=picks, change=st.sampled_from([{"priority": 9}, {"priority": 5}, {"priority": -1}, {"queue_name": "b"}])
    )
    def update_job(self, number, change):
        job = self.pick(number, "running")
        job.priority, job.queue = change.get("priority", job.priority), change.get("queue_name", job.queue)

        assert running.update(self.connection, Claim(*self.claimed[job.id].claim), change)

        self.claim_from({"a", "b"} - {queue for queue, _ in self.pauses}, 1)

    @precondition(lambda self: self.may_begin_effects())
    @rule(number=picks)
    def begin_effect(self, number):
        """The task begins an effect with ``unknown="hold"``, and its outcome stays unknown."""
        job = (jobs := self.may_begin_effects())[number % len(jobs)]
        job.has_open_effect = True
        execution = effects.Execution(str(job.id), "token", Claim(*self.claimed[job.id].claim))

        assert effects.begin(self.connection, execution, None, needs_answer=True)

    def may_begin_effects(self):
        return [job for job in self.model.having("running") if job.expires < float("inf") and not job.has_open_effect]

    @precondition(lambda self: any(job.has_open_effect for job in self.model.jobs))
    @rule()
    def answer_effect(self):
        job = next(job for job in self.model.jobs if job.has_open_effect)
        job.has_open_effect = False
        if job.status == "held":
            self.model.reactivate(job)

        assert effects.not_happened(self.connection, str(job.id), "token")

    @has("running")
    @rule(number=picks, kind=outcomes, delay=st.sampled_from([0, 30]))
    def end(self, number, kind, delay):
        model, job = self.model, self.pick(number, "running")
        row = self.claimed[job.id]
        claim = Claim(*row.claim)  # without its token, which dumpdata does not preserve
        if kind == "retry" and job.attempts == 3:
            kind = "fail"
        if model.is_overdue(job):
            kind = "expire with effect" if job.has_open_effect else "expire"
        if job.name in self.paused_tasks:
            kind = "postpone"
        job.attempts -= kind in ("postpone", "snooze", "hold", "release", "outage", "expire", "expire with effect")
        job.claims -= kind in ("postpone", "release", "outage") and job.claims == 1
        job.has_snoozed |= kind == "snooze"
        if kind == "retry":
            job.failed_claim = job.claimed
        if kind in ("postpone", "release", "unreadable", "expire"):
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
            case "postpone":
                outcome = Postponed(claim, task_path=row.task_path)
                job.paused_until = job.claimed + math.ceil(model.now + paused_tasks.POSTPONE_SECONDS - job.claimed)
                job.paused_until += 0.001
                model.run_again(job, job.paused_until - model.now, is_released=True)
            case "expire":
                outcome = Expired(claim)
                model.leave(job, "cancelled", reason="expired")
            case "expire with effect":
                model.leave(job, "held", stops_order=True)
                assert [type(each) for each in self.jobs.settle([Expired(claim)]).finalized] == [Held]
                return
            case "cancel":
                outcome = Cancelled(claim, ERROR)
                model.leave(job, "cancelled", reason="task")
            case "outage":
                outcome = replace(
                    outcome_for_error(row, Unavailable(), None, None, list), claim=claim, delay_seconds=delay
                )
                model.run_again(job, delay, is_released=True)
                paused_queues.report_outage(self.connection, "default", job.queue, "unavailable")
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
        self.recover_in_model()

    def recover_in_model(self):
        available = dict(self.jobs.values_list("pk", "available_at"))  # the backoff is random
        for job in self.model.having("running"):
            if job.attempts == 3:
                self.model.leave(job, "failed", stops_order=True)
            else:
                delay = 16 * round((available[job.id].timestamp() - self.model.now) / 16) + 16
                self.jobs.filter(pk=job.id).update(available_at=datetime.fromtimestamp(self.model.now + delay, UTC))
                job.failed_claim = job.claimed
                self.model.run_again(job, delay)

    @precondition(lambda self: any(map(self.model.is_overdue, self.model.having(*LIVE))))
    @rule()
    def expire(self):
        expired = expiry.expire_due(self.connection, 100)

        assert expired == {job.id for job in self.model.expire()}

    @precondition(lambda self: self.model.now > self.burst_at + 15 * TICK and not self.uncommitted)  # it is slow
    @rule(seconds=st.sampled_from([LEASE + TICK, 1_000]))
    def burst(self, seconds):
        """All workers are gone. One pass of maintenance prunes, recovers and expires."""
        self.wait(seconds)
        self.burst_at = self.model.now
        prunable = self.model.prunable_by_workers()
        self.model.jobs = [job for job in self.model.jobs if job not in prunable]

        with stepped_maintenance(database=ALIAS, burst=True, retention=0.0) as maintenance:
            maintenance.run_burst()

        assert [each.name for each in maintenance._routines if each.failures] == []
        recovered = {job.id for job in self.model.having("running")}
        self.recover_in_model()
        missed = expiry.expire_due(self.connection, 100)  # a recovered job may be left for the next pass
        known = {job.id for job in self.model.jobs}
        assert missed & known <= recovered
        while self.model.expire():  # a deferred call becomes a job, which may have expired too
            expiry.expire_due(self.connection, 100)

    @has("done", *UNSUCCESSFUL)
    @precondition(lambda self: len(self.model.jobs) > 4)
    @rule()
    def prune(self):
        jobs = [job for job in self.model.prunable() if not self.is_depended_on_uncommitted(job)]
        self.model.jobs = [job for job in self.model.jobs if job not in jobs]

        assert self.jobs.prune(0, statuses=["done", *UNSUCCESSFUL]) == len(jobs)

    def is_depended_on_uncommitted(self, job):
        return self.uncommitted and job in self.uncommitted.depends_on

    # ---- operators

    def rows(self, jobs):
        return self.jobs.filter(pk__in=[job.id for job in jobs])

    def one_or_all(self, number, *statuses):
        return self.model.having(*statuses) if number is None else [self.pick(number, *statuses)]

    @has("waiting", "dependent")
    @rule(number=picks)
    def hold(self, number):
        job = self.pick(number, "waiting", "dependent")
        self.model.leave(job, "held")

        assert self.jobs.filter(pk=job.id).hold()

    @has("held")
    @rule()
    def unhold(self):
        for job in self.model.having("held"):
            self.model.reactivate(job)

        assert self.jobs.unhold()

    @has(*LIVE)
    @precondition(lambda self: len(self.model.having("cancelled")) < 3)  # leave most jobs for the workers
    @rule(number=picks)
    def cancel(self, number):
        job = self.pick(number, *LIVE)
        self.cancel_in_model(job)

        assert self.jobs.filter(pk=job.id).cancel()

    def cancel_in_model(self, job):
        if job.status == "running" and (lane := self.model.lane(job)):
            self.model.kept[Claim(*self.claimed[job.id].claim)] = Kept(lane, job.lease, job.start)
        self.model.leave(job, "cancelled")

    @has(*UNSUCCESSFUL)
    @rule(number=st.none() | picks, keep_time=st.booleans())
    def requeue(self, number, keep_time):
        jobs = self.one_or_all(number, *UNSUCCESSFUL)
        due = {job: self.model.due_after_requeue(job, keep_time, jobs) for job in jobs}
        for job in self.model.one_of_each_key(jobs):
            self.model.reactivate(job, due[job])

        self.rows(jobs).requeue(keep_time=keep_time)

        self.update_limits()

    @has(*UNSUCCESSFUL)
    @rule(limit=st.sampled_from([None, 1, 2]), spread=st.sampled_from([0, 105]), keep_time=st.booleans())
    def requeue_gradually(self, limit, spread, keep_time):
        model, requeued = self.model, set()
        jobs = sorted(model.having(*UNSUCCESSFUL), key=lambda job: (-job.priority, job.place))
        possible = len(model.one_of_each_key(jobs))
        earliest = {job: model.due_after_requeue(job, keep_time, jobs) for job in jobs}

        unsuccessful = self.jobs.filter(status__in=UNSUCCESSFUL)
        unsuccessful.requeue(requeued.update, limit=limit, spread=spread, keep_time=keep_time)

        assert len(requeued) == min(limit or possible, possible)
        available = {pk: at.timestamp() for pk, at in self.jobs.values_list("pk", "available_at")}
        for job in jobs:
            if job.id in requeued:
                assert model.holder(job) is None
                latest = max(earliest[job], model.now + spread * (not job.stops_order))
                assert earliest[job] <= available[job.id] <= latest
                model.reactivate(job)
                job.available = available[job.id]
        for lane in {model.lane(job) for job in jobs if model.is_ordered(job)}:
            line = [job for job in jobs if model.lane(job) == lane and TASKS[job.name].on_failure != "wait"]
            line = [job for job in line if earliest[job] == model.now]
            times = [job.available if job.id in requeued else float("inf") for job in line if not model.job_key(job)]
            assert times == sorted(times), "safety: an order is requeued out of turn"
        self.update_limits()

    @has(*UNSUCCESSFUL)
    @rule(number=picks, step=st.sampled_from([1, 2]), keep_time=st.booleans())
    def edit(self, number, step, keep_time):
        self.edit_job(self.pick(number, *UNSUCCESSFUL), step, keep_time)

    @precondition(lambda self: any(job.available > self.model.now for job in self.model.having(*LIVE)))
    @rule(number=picks, step=st.sampled_from([1, 2]))
    def correct_job_that_is_due_later(self, number, step):
        """The separate rules rarely cancel and edit the same job before it is due."""
        jobs = [job for job in self.model.having(*LIVE) if job.available > self.model.now]
        job = jobs[number % len(jobs)]
        self.cancel_in_model(job)
        assert self.rows([job]).cancel()

        self.edit_job(job, step, keep_time=True)

    def edit_job(self, job, step, keep_time):
        self.versions += step

        result = self.rows([job]).edit_and_requeue({"version": self.versions}, keep_time=keep_time)

        is_edited = self.model.edit(job, self.versions, keep_time)
        assert (result.changed, result.key_held) == ((1, 0) if is_edited else (0, 1))
        self.update_limits()

    @has("done")
    @precondition(lambda self: len(self.model.having(*LIVE)) < 8)
    @rule(number=st.none() | picks)
    def run_again(self, number):
        jobs = self.one_or_all(number, "done")
        originals = self.model.one_of_each_key(jobs)

        assert astuple(self.rows(jobs).run_again())[:4] == (len(originals), 0, 0, len(jobs) - len(originals))

        for job in originals:
            self.model.copy(job).id = self.jobs.get(pk=job.id).history_entries[-1].other_job_id
        self.update_limits()

    @precondition(lambda self: any(job.available > self.model.now for job in self.model.having(*LIVE)))
    @has("waiting", "dependent")
    @rule(number=st.none() | picks)
    def run_now(self, number):
        jobs = self.one_or_all(number, "waiting", "dependent")
        changed = sum(map(self.model.run_now, jobs))

        assert astuple(self.rows(jobs).run_now())[:3] == (changed, 0, len(jobs) - changed)

    @has("waiting", "dependent", "held")
    @rule(number=st.none() | picks, to=st.sampled_from([("a", None), ("b", None), (None, 9), (None, -1), ("b", 5)]))
    def move(self, number, to):
        jobs = self.one_or_all(number, "waiting", "dependent", "held")
        changed = sum(self.model.move(job, *to) for job in jobs)

        assert astuple(self.rows(jobs).move(queue_name=to[0], priority=to[1]))[:3] == (changed, 0, len(jobs) - changed)

    @has("waiting", "dependent", "held")
    @rule(number=picks, step=st.sampled_from([1, 2]))
    def edit_waiting(self, number, step):
        model, job = self.model, self.pick(number, "waiting", "dependent", "held")
        self.versions += step
        edited = replace(job, version=self.versions)

        if (model.job_key(edited), model.lane(edited)) == (model.job_key(job), model.lane(job)):
            job.version = edited.version
            assert self.rows([job]).edit({"version": job.version})
        else:
            with pytest.raises(ValueError, match="would change"):
                self.rows([job]).edit({"version": edited.version})

    @has("waiting", "dependent", "held")
    @rule(number=st.none() | picks, delay=st.sampled_from([0, 20, 50]))
    def reschedule(self, number, delay):
        jobs = self.one_or_all(number, "waiting", "dependent", "held")
        moved = list(filter(self.model.may_reschedule, jobs))

        if any(job.expires <= self.model.now + delay for job in moved):
            with pytest.raises(ValueError, match="expires"):
                self.rows(jobs).reschedule(delay)
            return
        assert astuple(self.rows(jobs).reschedule(delay))[:3] == (len(moved), 0, len(jobs) - len(moved))
        for job in moved:
            job.available = self.model.now + delay

    @precondition(lambda self: self.model.now > self.task_paused_at + 4 * TICK)
    @rule(number=picks)
    def pause_or_resume_task(self, number):
        self.task_paused_at = self.model.now
        if not self.paused_tasks:
            self.paused_tasks.add(name := self.names[number % len(self.names)])
            paused_tasks.pause(self.connection, TASKS[name].module_path, "alice")
            self.run_one("succeed", 0)
            return
        postponed = [job for job in self.model.having("waiting", "held") if job.paused_until == job.available]
        advanced = sum(map(self.model.run_now, postponed))

        assert paused_tasks.resume(self.connection, TASKS[self.paused_tasks.pop()].module_path) == (1, advanced)

    @has("failed")
    @rule(number=picks)
    def discard(self, number):
        job = self.pick(number, "failed")
        is_busy = self.is_depended_on_uncommitted(job)
        if not is_busy:
            self.model.jobs.remove(job)

        assert astuple(self.rows([job]).discard())[:2] == ((0, 1) if is_busy else (1, 0))

    @has("waiting", "dependent")
    @rule(number=picks)
    def start_anyway(self, number):
        job = self.pick(number, "waiting", "dependent")
        if self.rows([job]).start_anyway():
            job.status, job.awaits, job.is_forced, job.available = "waiting", False, True, self.model.now
            self.model.overridden.add(self.model.lane(job))
        assert job.status == "waiting"

    @precondition(lambda self: self.model.now > self.paused_at + 4 * TICK)  # or it would take a quarter of the steps
    @rule(queue=st.sampled_from("ab"))
    def pause_or_resume(self, queue):
        self.paused_at = self.model.now
        if pauses := {pause for pause in self.pauses if pause[0] == queue}:
            paused_queues.resume(self.connection, "default", queue)
            self.pauses -= pauses
        else:
            paused_queues.pause(self.connection, "default", queue, "alice")
            self.pauses.add((queue, "alice"))

    @precondition(lambda self: any(map(self.model.lane, self.model.having("waiting", "running"))))
    @rule(
        number=picks,
        limits=st.sampled_from([(0, None), (0, None), (1, None), (4, None), (None, 1), (None, 4), (3, 3), None, None]),
        seconds=st.sampled_from([None, 20]),
    )
    def override_or_reset_limit(self, number, limits, seconds):
        model = self.model
        jobs = list(filter(model.lane, model.having("waiting", "running")))
        job = jobs[number % len(jobs)]
        group, (_, period) = f"#{job.id}", model.rate(job)
        if limits is None or (model.is_ordered(job) and limits != (0, None)) or (limits[1] and not period):
            reset_limit(group, using=ALIAS)
            model.new_limits.pop(model.lane(job), None)
        else:
            max_running, starts = limits
            rate = starts and f"{starts}/{period}s"
            override_limit(group, max_running=max_running, rate=rate, duration=seconds, using=ALIAS)
            model.new_limits[model.lane(job)] = NewLimits(max_running, starts, period, model.now + (seconds or NEVER))

    # A dependent job gets the new limits only when a slot is about to start it, which this test doesn't simulate.
    @precondition(lambda self: DEPLOYS.keys() & self.names and not self.has_dependencies)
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
    @precondition(lambda self: not self.uncommitted)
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
        rows = {}
        for job_id, [version], status, wait, *others in self.jobs.values_list(
            "pk", "args", "status", "dependency_wait", "queue_name", "priority", "attempts", "cancel_reason"
        ):
            if status in ("pending", "blocked"):
                status = "dependent" if status == "blocked" and wait is not None else "waiting"
            rows[job_id] = (version, status, *others)
        for job in self.model.jobs:  # a deferred call may have become a job
            job.id = job.id or next((job_id for job_id, row in rows.items() if row[0] == job.version), None)
        assert rows == {
            job.id: (job.version, job.status, job.queue, job.priority, job.attempts, job.cancel_reason)
            for job in self.model.jobs
        }

    def statistics_are_right(self):
        """Until an ordered group is checked again, its next job may be counted in its previous next job's queue."""
        model = self.model
        reported = {queue.queue_name: queue for queue in self.jobs.stats().queues}
        due = [job for job in model.having("waiting") if job.available <= model.now]
        least = Counter(job.queue for job in due if model.could_start(job, is_strict=True, since_lease=model.now))
        unsure = [job for job in due if model.lane(job) in model.overridden or (model.is_ordered(job) and job.claims)]
        unsure += [job for job in due if job.was_head]
        # Until a worker has seen that an override began or ended, the jobs that it had admitted count as due.
        unsure += sql(self.connection, UNSEEN_OVERRIDES_SQL)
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
