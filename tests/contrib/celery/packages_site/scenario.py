"""Use the packages with one worker, and print what happened as JSON."""

import io
import json
import subprocess
import sys
import time

import django

django.setup()

from customers.models import Customer  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import transaction  # noqa: E402
from django.utils.timezone import now  # noqa: E402
from django_celery_beat import models as beat  # noqa: E402
from django_tenants.utils import schema_context  # noqa: E402
from shop.tasks import app, rebuild, record  # noqa: E402
from tenant_schemas_celery.scheduler import TenantAwareScheduler  # noqa: E402

from django_pgqueue.contrib.celery import outside_transaction  # noqa: E402
from django_pgqueue.models import Job, Schedule  # noqa: E402
from django_pgqueue.monitoring.doctor import examine  # noqa: E402

ticks = Job.objects.filter(metadata__has_key="_celery_entry")
calls = Job.objects.exclude(pk__in=ticks).order_by("pk")


def wait_until(condition):
    deadline = time.monotonic() + 90
    while not condition():
        assert time.monotonic() < deadline, list(Job.objects.values_list("task_path", "status", "last_error"))
        time.sleep(0.05)


def wait_for_calls():
    wait_until(lambda: not calls.filter(finished_at=None).exists())


def results(name):
    return sorted(job.return_value for job in calls.filter(task_path=f"celery:{name}"))


def create_rows():
    often = {"task": "mail.send", "interval": beat.IntervalSchedule.objects.create(every=100, period="days")}
    monday = beat.CrontabSchedule.objects.create(
        minute=0, hour=9, day_of_month="1-7", day_of_week=1, timezone="Asia/Tokyo"
    )
    add = beat.PeriodicTask.objects.create
    add(name="cron", task="add", crontab=monday, args="[1]", kwargs='{"y": 2}', enabled=False)
    add(name="interval", headers='{"tenant": "a"}', priority=4, **often)
    add(name="broken", args="[1", **often)
    add(name="ends", expires=now(), **often)
    add(name="once", task="mail.send", one_off=True, clocked=beat.ClockedSchedule.objects.create(clocked_time=now()))
    add(name="removed", **often | {"task": "removed"})
    add(name="disabled", enabled=False, **often)


def import_rows(*flags):
    call_command("pgqueue_import_beat", *flags, stdout=(output := io.StringIO()))
    return [output.getvalue().splitlines(), Schedule.objects.count()]


def send_calls():
    for schedule in Schedule.objects.all():
        schedule.run_now()
    with schema_context("blue"), transaction.atomic():
        (record.si("retried", 1) | record.si("next"))()
        with outside_transaction():
            record.delay("outside")
    scheduler = TenantAwareScheduler(app)  # as `celery beat` would
    scheduler.apply_entry(scheduler.schedule["enabled@__all_tenants_only__"])
    with transaction.atomic():
        rebuild.delay()
        transaction.set_rollback(True)
    app.send_task("in_views")


def main():
    call_command("makemigrations", "customers", verbosity=0)
    call_command("migrate_schemas", "--shared", verbosity=0)
    Customer.objects.create(schema_name="blue")
    create_rows()
    seen = {"doctor": {each.kind.rpartition(".")[2]: each.text for each in examine("default")}}
    seen |= {"dry": import_rows("--dry-run"), "first": import_rows(), "again": import_rows()}
    columns = ("name", "expression", "every_seconds", "time_zone", "queue_name", "priority", "is_enabled")
    seen["rows"] = list(Schedule.objects.order_by("name").values_list(*columns))
    send_calls()
    with subprocess.Popen([sys.executable, "-m", "django", "runworker", "--concurrency", "1"]) as worker:
        try:
            wait_for_calls()
            rebuild.delay()
            wait_for_calls()
            wait_until(lambda: len({job.args[0] for job in ticks.exclude(finished_at=None)}) == 2)
        finally:
            worker.terminate()
    seen["ticks"] = sorted({(job.args[0], job.status) for job in ticks.exclude(finished_at=None)})
    seen |= {name: results(name) for name in ("record", "rebuild", "add", "mail.send", "in_views")}
    print(json.dumps(seen))


main()
