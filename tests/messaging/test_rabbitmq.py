"""Messaging against a real RabbitMQ broker."""

import json
import signal
from collections import defaultdict
from contextlib import contextmanager

import pytest
from django.db import transaction
from django.tasks import task_backends

from django_pgqueue import Unavailable, publish
from django_pgqueue.exceptions import MessageRefused, Unroutable
from django_pgqueue.messaging import broker
from django_pgqueue.models import Job, JobAttempt, Pause
from django_pgqueue.monitoring import health
from django_pgqueue.testing import run_jobs
from tests.support.app.worker_tasks import leave_mark
from tests.support.helpers import run_sql, wait_until
from tests.support.projects.packages import programs_with
from tests.support.projects.project import Project, new_database
from tests.support.repository.documents import ROOT, block_with, blocks
from tests.support.workers.processes import wait_for_status

pytestmark = [pytest.mark.rabbitmq, pytest.mark.django_db(transaction=True)]

PAID = broker.Message("id", "amq.topic", "orders.paid", b"{}", {}, 0)


@pytest.fixture
def arrived(rabbit, use_broker):
    """A function that drains the broker's queue of order messages."""
    use_broker(rabbit.url)
    with rabbit.queue("orders.#") as queue:
        yield lambda: rabbit.take_all(queue)


def is_sent(url):
    try:
        broker.send(url, PAID)
    except Unavailable:
        return False
    return True


def test_a_message_arrives_as_persistent_json_with_its_id_and_time(arrived):
    message_id = publish("orders.paid", {"sum": "7 €"}, key="order:7", headers={"version": "2"})

    [result] = run_jobs()

    [message] = arrived()
    assert json.loads(message.body) == {"sum": "7 €"}
    assert (message.message_id, message.content_type, message.delivery_mode) == (message_id, "application/json", 2)
    assert message.headers == {"key": "order:7", "published_at": result.enqueued_at.isoformat(), "version": "2"}
    assert message.timestamp == int(result.enqueued_at.timestamp())


def test_the_largest_message_that_is_accepted_arrives(arrived):
    headers = {f"{number:255}": "é" * 200 for number in range(100)}
    publish("orders." + "é" * 124, "€" * 320_000, key="€" * 247, headers=headers)

    run_jobs()

    assert [json.loads(message.body) for message in arrived()] == ["€" * 320_000]


def test_only_unroutable_messages_become_dead_letters(arrived):
    for topic in ["order.paid", "orders.paid", "order.paid", "order.paid", "orders.paid"]:
        publish(topic, {})

    results = run_jobs()

    assert [result.status == "FAILED" for result in results] == [True, False, True, True, False]
    assert [error.exception_class for error in results[0].errors] == [Unroutable]
    assert "No broker queue is bound to the topic 'order.paid'" in Job.objects.earliest("pk").last_error
    assert len(arrived()) == 2


def test_rejected_message_does_not_affect_the_next(rabbit, arrived):
    with rabbit.queue("full", **{"x-max-length": 0, "x-overflow": "reject-publish"}):
        with pytest.raises(MessageRefused, match="full"):
            broker.send(rabbit.url, PAID._replace(topic="full"))
        with pytest.raises(MessageRefused, match="no exchange 'missing'"):
            broker.send(rabbit.url, PAID._replace(exchange="missing"))

        broker.send(rabbit.url, PAID)

    assert len(arrived()) == 1


def test_a_wrong_password_is_an_outage(rabbit):
    with pytest.raises(Unavailable, match="ACCESS_REFUSED") as raised:
        broker.send(rabbit.url.replace(":guest", ":secret"), PAID)

    assert "secret" not in str(raised.value)


def test_the_next_node_is_tried(rabbit, arrived):
    broker.send(f"{rabbit.url}missing;{rabbit.url}", PAID)

    assert len(arrived()) == 1


def test_certificate_must_be_trusted_and_match_the_host(rabbit, arrived):
    url, trust = f"amqps://guest:guest@localhost:{rabbit.tls_port}/", f"?ssl_ca_certs={rabbit.certificate}"

    broker.send(url + trust, PAID)

    for wrong in (url, url.replace("localhost", "127.0.0.1") + trust):
        with pytest.raises(Unavailable, match="CERTIFICATE_VERIFY_FAILED"):
            broker.send(wrong, PAID)
    assert len(arrived()) == 1


def test_connection_is_reused_and_replaced_when_closed(rabbit, arrived):
    for _ in range(3):
        broker.send(rabbit.url, PAID)
    assert rabbit.control("list_connections", "client_properties").count("django_pgqueue") == 1
    rabbit.control("close_all_connections", "maintenance")

    broker.send(rabbit.url, PAID)

    assert len(arrived()) == 4


def test_broker_timeout_is_an_outage_and_a_late_confirm_is_ignored(rabbit, arrived, monkeypatch):
    broker.send(rabbit.url, PAID)
    with rabbit.frozen(), monkeypatch.context() as patch:
        patch.setattr(broker, "CONFIRM_SECONDS", 0.2)
        patch.setattr(broker, "CONNECT_SECONDS", 0.2)

        with pytest.raises(Unavailable, match="did not respond"):
            broker.send(rabbit.url, PAID)
        with pytest.raises(Unavailable, match="cannot be reached"):
            broker.send(rabbit.url, PAID)

    with pytest.raises(Unroutable):
        broker.send(rabbit.url, PAID._replace(topic="nobody.listens"))


def test_memory_alarm_is_an_outage_and_leaks_no_connections(rabbit, arrived):
    rabbit.control("set_vm_memory_high_watermark", "0")
    try:
        wait_until(lambda: not is_sent(rabbit.url), "the alarm")
        for _ in range(10):
            with pytest.raises(Unavailable, match="low on memory"):
                broker.send(rabbit.url, PAID)
        assert rabbit.control("list_connections", "client_properties").count("django_pgqueue") == 1
    finally:
        rabbit.control("set_vm_memory_high_watermark", "0.4")

    wait_until(lambda: is_sent(rabbit.url), "the end of the alarm")


# ---- end to end, with faults


class Shop:
    """Publishes numbers under a hundred keys, and remembers the ids of those that were committed."""

    def __init__(self):
        self.ids = []

    def publish(self, count):
        with transaction.atomic():
            for number in range(len(self.ids), len(self.ids) + count):
                self.ids.append(publish("orders.paid", number, key=f"order:{number % 100}" if number % 7 else None))
        with transaction.atomic():
            for number in range(count // 20):
                publish("orders.paid", -1, key=f"order:{number % 100}")
            transaction.set_rollback(True)

    def publish_backlog(self):
        """Publish 2,000 messages and return while workers are still sending them."""
        self.publish(2_000)
        self.wait_until_sent(len(self.ids) - 1_800)

    def wait_until_sent(self, count):
        done = Job.objects.filter(queue_name="messages", status="done")
        while (before := done.count()) < count:
            wait_until(lambda: done.count() > before, f"more than {before} messages to be sent")


def simulate_hour_of_outage():
    """Move the outage into the past, probe by probe. Return how many probes there were."""
    probes = 0
    while run_sql("SELECT now() - paused_at < interval '1 hour' FROM django_pgqueue_pause") == [(True,)]:
        before = releases()
        run_sql("UPDATE django_pgqueue_pause SET paused_at = paused_at - (probe_at - now()), probe_at = now()")
        probes += wait_until(lambda: releases() - before, "a probe")  # noqa: B023
    return probes


def releases():
    """Count releases: a claim and its release each increment a job's version."""
    return run_sql("SELECT sum(claim_version / 2)::int FROM django_pgqueue_job WHERE queue_name = 'messages'")[0][0]


@pytest.mark.extended
def test_messages_arrive_in_order_despite_broker_and_worker_crashes(rabbit, arrived, start_worker):
    def start():
        return start_worker(BROKER_URL=rabbit.url, LEASE_SECONDS="6", POLL_SECONDS="0.05", BACKOFF="0").wait_ready()

    shop, first, second = Shop(), start(), start()
    for stop_signal in (signal.SIGTERM, signal.SIGKILL):
        shop.publish_backlog()
        rabbit.stop(stop_signal)
        rabbit.start()

    shop.publish_backlog()
    rabbit.stop(signal.SIGKILL)
    shop.publish(500)
    wait_until(lambda: Pause.objects.exists() and not Job.objects.filter(status="running").exists(), "the outage")
    attempts = JobAttempt.objects.count()
    probes = simulate_hour_of_outage()
    wait_for_status(leave_mark.enqueue("another queue").job_id, "done")
    checks = {check.name: check for check in health.run_checks(health.Scope.for_backend(task_backends["default"]))}
    assert JobAttempt.objects.count() == attempts
    rabbit.start()
    run_sql("UPDATE django_pgqueue_pause SET probe_at = now()")

    shop.publish_backlog()
    first.signal_child(signal.SIGKILL)
    second.kill_all()
    start()
    shop.publish(1_500)
    shop.wait_until_sent(10_000)

    messages = arrived()
    assert {(message.message_id, int(message.body)) for message in messages} == {
        *zip(shop.ids, range(10_000), strict=True)
    }
    by_key = defaultdict(list)
    for message in {message.message_id: message for message in messages}.values():
        by_key[message.headers.get("key")].append(int(message.body))
    assert [key for key, numbers in by_key.items() if key and numbers != sorted(numbers)] == []
    assert len(by_key) == 101
    assert 100 < probes < 250
    assert not checks["jobs"].ok
    assert "cannot be reached" in checks["jobs"].message
    assert not Pause.objects.exists()
    print(f"{len(messages) - 10_000} duplicates, {probes} probes in the hour")


# ---- the example in docs/howto/outbox.md

MANAGE = ("python", "-m", "django")
CONSUMER_SETTINGS = """
import os

DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
INSTALLED_APPS = ["django_pgqueue", "shipping"]
"""
PARCEL = """
from django.db import models

class Parcel(models.Model):
    order_id = models.IntegerField()
"""
# As on the page, the URL has no password.
CONSUME = """
import os
from urllib.parse import urlsplit
from shipping.consumer import consume

password = urlsplit(os.environ["BROKER_URL"]).password
consume(os.environ["BROKER_URL"].replace(f":{password}@", "@"), password)
"""
SHIPPED = "print(*Parcel.objects.order_by('pk').values_list('order_id', flat=True))"


@contextmanager
def project_of(page, files, folder, rabbit, **options):
    """Yield a migrated project built from the files shown on a documentation *page*, plus *files*."""
    shown = {block.file_name: block.text for block in blocks(ROOT / "docs" / page, "python") if block.file_name}
    for name, text in (shown | files).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    with new_database("messages") as (name, server):
        environment = {"DATABASE_NAME": name, "DJANGO_SETTINGS_MODULE": "mysite.settings", "BROKER_URL": rabbit.url}
        project = Project(folder, {**server, **environment, "PYTHONPATH": str(folder)}, **options)
        project.run(*MANAGE, "migrate", "--run-syncdb", "-v0")
        yield project


def test_a_project_that_only_consumes_ships_each_order_once(rabbit, use_broker, tmp_path):
    use_broker(rabbit.url)
    files = {"mysite/settings.py": CONSUMER_SETTINGS, "shipping/__init__.py": "", "shipping/models.py": PARCEL}
    with project_of("howto/outbox.md", files, tmp_path, rabbit) as project:
        with project.running(*MANAGE, "shell", "-c", CONSUME):
            wait_until(lambda: "shipping" in rabbit.control("list_consumers"), "the consumer")

            for order in (7, 8):
                Job.objects.update(status="pending", finished_at=None)
                publish("orders.paid", {"order": order})
                run_jobs()

            wait_until(lambda: "8" in project.run(*MANAGE, "shell", "-v0", "-c", SHIPPED), "the last parcel")
        rabbit.control("delete_queue", "shipping")
        assert project.run(*MANAGE, "shell", "-v0", "-c", SHIPPED) == "7 8\n"


# ---- the example in docs/howto/forward-to-celery.md

SETTINGS = """
import os

CELERY_BROKER_URL = os.environ["BROKER_URL"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["DATABASE_NAME"]}}
INSTALLED_APPS = ["django_pgqueue", "shop"]
SECRET_KEY = "celery"
TASKS = {"default": {"BACKEND": "django_pgqueue.PgQueueBackend", "QUEUES": ["default", "reports"]}}
"""
REPORTS = """
from celery import current_task

def write_report(account_id, year):
    with open("reports", "a") as file:
        print(current_task.request.id, account_id, year, file=file)
"""
ENQUEUE = """
from django.db import transaction
from shop.tasks import build_report

with transaction.atomic():
    build_report.enqueue(6, year=2030)
    transaction.set_rollback(True)
job = build_report.enqueue(7, year=2030)
print(f"{job.id}-{job.enqueued_at.timestamp():.6f}")
"""
REPEAT = "from django_pgqueue.models import Job; Job.objects.update(status='pending', finished_at=None)"


@pytest.fixture
def project(rabbit, tmp_path):
    files = {"mysite/settings.py": SETTINGS, "shop/__init__.py": "", "shop/reports.py": REPORTS, "reports": ""}
    with project_of("howto/forward-to-celery.md", files, tmp_path, rabbit, programs=programs_with("celery")) as project:
        yield project


@pytest.mark.package
def test_celery_runs_the_jobs_of_a_queue_once_each_under_their_ids(rabbit, project, tmp_path):
    first = project.run(*MANAGE, "shell", "-v0", "-c", ENQUEUE).strip()
    with rabbit.frozen():
        project.run(*MANAGE, "runworker", "--burst")
    assert "'reports' has been paused by an outage" in project.run(*MANAGE, "pgqueue", "pause")
    project.run(*MANAGE, "runworker", "--burst")
    project.run(*MANAGE, "shell", "-v0", "-c", REPEAT)
    second = project.run(*MANAGE, "shell", "-v0", "-c", ENQUEUE).strip()
    project.run(*MANAGE, "runworker", "--burst")

    export, worker = block_with("howto/forward-to-celery.md", "celery -A").text.splitlines()
    with project.running("bash", "-c", f"{export}; exec {worker} --concurrency 1"):
        wait_until(lambda: f"{second} 7" in (tmp_path / "reports").read_text(), "Celery to run the last job")

    assert (tmp_path / "reports").read_text().splitlines() == [f"{first} 7 2030", f"{second} 7 2030"]


@pytest.mark.package
def test_forwarding_recovers_from_an_unresponsive_connection(rabbit, project):
    def enqueue():
        return project.run(*MANAGE, "shell", "-v0", "-c", ENQUEUE).strip()

    def wait_for_call(job_id):
        wait_until(lambda: job_id in [call.headers["id"] for call in rabbit.take_all(queue)], "the call")

    with rabbit.queue("reports") as queue, project.running(*MANAGE, "runworker"):
        wait_for_call(enqueue())

        with rabbit.frozen():
            enqueue()
            wait_until(lambda: "paused by an outage" in project.run(*MANAGE, "pgqueue", "pause"), "the outage")

        wait_for_call(enqueue())
