"""A task that calls ``flush`` empties the project's tables, but not the queue."""

import pytest
from django.core.management.color import no_style
from django.db import connection
from django.db.backends.postgresql.operations import DatabaseOperations

from django_pgqueue.models import Job
from django_pgqueue.worker.child.startup.flush import keep_queue
from tests.support.app.models import Mark
from tests.support.app.process_tasks import reset_site
from tests.support.jobs import enqueue


@pytest.mark.django_db(transaction=True)
def test_the_task_and_the_waiting_jobs_finish_and_effects_are_forgotten(start_worker):
    Mark.objects.create(note="old")
    reset_site.enqueue()
    enqueue(priority=-1)

    assert start_worker("--burst", "--concurrency", "1").wait() == 0

    assert list(Job.objects.values_list("status", "attempts")) == [("done", 1)] * 2
    assert list(Mark.objects.order_by("pk").values_list("note", flat=True)) == ["once", "consumed True"]


@pytest.mark.parametrize("is_same_database", [False, True])
def test_only_the_workers_database_keeps_its_queue_under_any_alias(monkeypatch, is_same_database):
    monkeypatch.setattr(DatabaseOperations, "sql_flush", DatabaseOperations.sql_flush)
    other = connection.copy("other")
    other.settings_dict["NAME"] += "" if is_same_database else "_scratch"
    keep_queue("default")

    [statement] = other.ops.sql_flush(no_style(), ["shop_order", Job._meta.db_table])

    assert "shop_order" in statement and (Job._meta.db_table in statement) != is_same_database
