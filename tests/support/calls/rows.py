"""The rows with which every call starts, and how a call has changed them."""

import json
from collections import Counter
from copy import copy
from datetime import timedelta
from typing import NamedTuple

from django.apps import apps
from django.db import connections
from django.db.models.functions import Now
from django.utils import timezone

from django_pgqueue import Quota
from django_pgqueue.core.outcomes import Claim
from django_pgqueue.core.result_ids import without_token
from django_pgqueue.db.controls import paused_queues, paused_tasks
from django_pgqueue.models import (
    ConsumedMessage,
    Effect,
    Job,
    LaneCall,
    Pause,
    QuotaState,
    Schedule,
    Status,
    TaskPause,
    Worker,
)
from django_pgqueue.overrides import override_limit
from tests.support.app.call_tasks import remind, report
from tests.support.app.tasks import nothing

HOUR = timedelta(hours=1)
PAUSED_QUOTA = Quota("paused", "100/s")


class StoredJob(NamedTuple):
    task: str
    status: str


# Only the jobs of `remind` have a key. The one that is running has an expired lease. Waiting jobs are due in an hour.
JOBS = {f"{task} {status}": StoredJob(task, status) for task in ("remind", "report") for status in Status.values}
JOBS["report due"] = StoredJob("report", "pending")

# The tables whose changes the entries list. Others change along with them.
WATCHED = (Job, Worker, Schedule, Effect, Pause, TaskPause, QuotaState, ConsumedMessage)


def _read_sql(models):
    tables = [model._meta.db_table for model in models]
    return "SELECT " + ", ".join(f"(SELECT json_agg(each ORDER BY each)::text FROM {table} each)" for table in tables)


class Rows:
    """The rows in the database *alias*, by name. Where it can't store jobs there are none, and IDs name nothing."""

    def __init__(self, alias):
        self.alias = alias
        self.exist = connections[alias].vendor == "postgresql"
        self._instances = _create(alias) if self.exist else {}
        self._names = {(type(row), row.pk): name for name, row in self._instances.items()}
        self._results = {name: remind.get_backend().get_result(self.result_id(name)) for name in JOBS if self.exist}
        self._models = list(apps.get_app_config("django_pgqueue").get_models())

    def __getitem__(self, name):
        """Return a model instance. This runs no query, so that the first statement of a call is the package's."""
        return copy(self._instances[name])

    def id(self, name):
        return self._instances[name].pk if self.exist else 1

    def result_id(self, name):
        return self._instances[name].result_id if self.exist else "1"

    def result(self, name):
        return copy(self._results[name])

    def claim(self, name):
        return Claim(self.id(name), self[name].claim_version)

    def name_of(self, job_id):
        return self._names.get((Job, int(without_token(str(job_id)))), "new job")

    def read(self):
        return self._fetch(_read_sql([*WATCHED, LaneCall]))  # The last has the overrides.

    def changes(self, before, after):
        """Return the rows that differ between two results of `read`, by name. A deleted row is ``None``."""
        changes = {}
        for model, *texts in zip(WATCHED, before, after, strict=False):
            if texts[0] != texts[1]:
                old, new = (self._by_name(model, text) for text in texts)
                changes |= {name: new.get(name) for name in old | new if old.get(name) != new.get(name)}
        return changes

    def _by_name(self, model, text):
        named, seen = {}, Counter()
        for row in json.loads(text or "[]"):
            name = self._names.get((model, row["id"]), f"new {model._meta.model_name}")
            seen[name] += 1
            named[name if seen[name] == 1 else f"{name} {seen[name]}"] = row
        return named

    def save(self):
        return self._fetch(_read_sql(self._models))

    def restore(self, saved):
        statements = ["SET session_replication_role = replica"]  # No trigger may add rows.
        for model, text in zip(self._models, saved, strict=True):
            table = model._meta.db_table
            statements.append(f"DELETE FROM {table}")
            if text:
                statements.append(
                    f"INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, $${text}$$)"
                )
        self._session.execute("; ".join([*statements, "RESET session_replication_role"]))

    def _fetch(self, query):
        return self._session.execute(query).fetchone() if self.exist else ()

    @property
    def _session(self):
        """The connection of psycopg, which django-tenants and ``run_jobs()`` don't notice being used."""
        return connections[self.alias].connection


def _create(alias):
    connection = connections[alias]
    _create_jobs()
    paused_queues.pause(connection, "default", "paused", "ann")
    paused_tasks.pause(connection, nothing.module_path, "ann")
    override_limit("limit:lowered", max_running=1)
    PAUSED_QUOTA.pause("1h")
    Schedule.for_task(report, "nightly", "0 3 * * *").save(using=alias)
    worker = {"hostname": "host", "process_id": 1, "backend": "default", "queues": "*", "concurrency": 4}
    worker["serves"] = {"named": [], "excluded": []}
    return {
        **{job.metadata["name"]: job for job in Job.objects.all()},
        "active worker": Worker.objects.create(name="active", is_claiming=True, **worker),
        "drained worker": Worker.objects.create(name="drained", is_claiming=False, drained_at=Now(), **worker),
        "schedule": Schedule.objects.get(),
        "effect": Effect.objects.create(key="in doubt", status="unknown", token="token"),
        "pause": Pause.objects.get(),
        "task pause": TaskPause.objects.get(),
        "quota": QuotaState.objects.get(),
    }


def _create_jobs():
    results = {}
    for name, (task_name, status) in JOBS.items():
        task, args = (remind, [status]) if task_name == "remind" else (report, [])
        task = task.using(metadata={"name": name}, run_after=None if name == "report due" else HOUR)
        if status == "blocked":
            task = task.using(depends_on=[results["remind pending"]])
        results[name] = task.enqueue(*args, note="old")
        if status not in ("pending", "blocked"):
            columns = _columns(status, lease=-HOUR if task_name == "remind" else HOUR)
            Job.objects.filter(pk=results[name].job_id).update(status=status, **columns)
    Job.objects.claim("nobody", queue_names=["empty"])  # This runs the dependency checks.


def _columns(status, lease):
    then = timezone.now() - 2 * HOUR
    if status == "held":
        return {}
    started = {"available_at": then, "started_at": then, "attempts": 1, "claim_version": 1}
    if status == "running":
        return {**started, "claimed_by": "active", "claimed_at": then, "lease_until": timezone.now() + lease}
    return {**started, "finished_at": then}
