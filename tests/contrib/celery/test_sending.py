"""A Celery call becomes a job."""

import asyncio
import json
import threading
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import chord, group
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, connection, connections, transaction
from django.tasks import task_backends
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.utils import translation
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import ContentDisallowed

from django_pgqueue import registry, sources
from django_pgqueue.contrib.celery import outside_transaction
from django_pgqueue.contrib.celery.messages import JSON, Message
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.features.monitoring import make_worker
from tests.support.helpers import backend, run_sql, second_connection, sql

from .helpers import TASKS, job_of, marks
from .project import tasks

pytestmark = pytest.mark.django_db
commits = pytest.mark.django_db(transaction=True)


def test_a_job_has_the_name_arguments_and_id_of_the_call():
    result = tasks.add.delay(1, y=2)

    job = Job.objects.get()
    assert (job.task_path, job.task_name) == (f"celery:{TASKS}.add", "add")
    assert (job.args, job.kwargs, job.job_key, job.queue_name) == ([1], {"y": 2}, result.id, "default")


def test_the_result_of_a_job_is_not_found_by_counting():
    (tasks.add.s(1, 2) | tasks.add.s(3)).delay()
    run_jobs()

    assert Job.objects.count() == 2
    for job in Job.objects.all():
        assert task_backends["default"].get_result(job.result_id).status == "SUCCESSFUL"
        with pytest.raises(TaskResultDoesNotExist):
            task_backends["default"].get_result(str(job.pk))


def test_the_admin_finds_a_job_by_its_celery_id_and_masks_its_secrets(admin):
    result = tasks.note.delay("hello", "hunter2")
    tasks.add.delay(1, 2)

    for term in (result.id, f"{TASKS}.note"):
        found = admin.get("/admin/django_pgqueue/job/", {"q": term}).context["cl"].result_list
        assert [job.job_key for job in found] == [result.id]
    page = admin.get(f"/admin/django_pgqueue/job/{job_of(result).pk}/change/").text
    assert f"{TASKS}.note" in page and "hello" in page and "hunter2" not in page


def test_a_call_is_rolled_back_with_its_transaction():
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        tasks.note.delay("rolled back")
        raise ZeroDivisionError
    tasks.note.delay("kept")

    run_jobs()

    assert marks() == ["kept"]


@pytest.mark.parametrize("sign", [1, -1])
def test_routes_priority_eta_and_time_limit_become_columns(sign):
    eta = datetime.now(UTC) + timedelta(hours=1)

    job = job_of(tasks.send_mail.apply_async(priority=sign * 200, eta=eta, time_limit=1.5))

    assert (job.task_path, job.queue_name, job.priority) == ("celery:mail.send", "email", sign * 100)
    assert (job.available_at, job.timeout) == (eta, 1.5)


def test_priorities_can_be_reversed_as_on_redis(app):
    app.conf.broker_transport_options = {"reverse_priority": True}
    for priority in (9, 0, 3):
        tasks.note.apply_async([str(priority)], priority=priority)

    run_jobs()

    assert marks() == ["0", "3", "9"]


def test_the_default_queue_keeps_its_name_if_queues_lists_it(settings):
    settings.TASKS = {"default": backend("celery")}

    assert job_of(tasks.add.delay(1, 2)).queue_name == "celery"


@pytest.mark.parametrize(("queues", "queue"), [(["alerts", "default"], "default"), (["slow", "email"], "email")])
def test_a_job_that_an_operator_enqueues_is_in_an_allowed_queue(settings, queues, queue):
    settings.TASKS = {"default": backend(*queues)}

    registry.find(f"celery:{TASKS}.now").enqueue()

    assert Job.objects.get().queue_name == queue


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_calls_are_stored_and_inspected_in_the_chosen_backend(app, settings):
    settings.TASKS = {"default": backend(), "second": backend(DATABASE="other") | {"QUEUES": []}}
    app.conf.broker_transport_options = {"backend": "second"}
    make_worker("w", using="other", backend="second")

    tasks.add.delay(1, 2).revoke()

    assert list(Job.objects.using("other").values_list("backend", "status")) == [("second", "cancelled")]
    assert len(app.control.ping()) == 1


def test_a_queue_that_the_backend_does_not_allow_is_refused():
    with pytest.raises(InvalidTask, match="'nowhere' is not in"):
        tasks.add.apply_async([1, 2], queue=Queue("nowhere"))


def test_exchanges_route_by_the_configured_queues_and_never_drop_a_task(app, monkeypatch):
    events = Exchange("events", "topic")
    monkeypatch.setitem(app.amqp.queues, "slow", Queue("slow", events, "report.#"))

    routed = tasks.add.apply_async([1, 2], exchange=events, routing_key="report.daily")

    assert job_of(routed).queue_name == "slow"
    assert '"exchange": "events"' in job_of(routed).metadata["_celery"]
    with pytest.raises(ValueError, match="No queue in task_queues is bound"):
        tasks.add.apply_async([1, 2], exchange=events, routing_key="other")
    with pytest.raises(NotImplementedError, match="cannot broadcast"):
        tasks.add.apply_async([1, 2], queue=Broadcast("all"), declare=[Broadcast("all")])


def test_other_messages_and_consumers_are_refused(app, worker_command):
    with app.connection() as connection:
        with pytest.raises(ValueError, match="accepts only Celery tasks"):
            connection.Producer().publish({"hello": 1}, routing_key="celery")
        with pytest.raises(ImproperlyConfigured, match=f"manage.py {worker_command}"):
            app.amqp.TaskConsumer(connection).consume()


def test_a_task_that_no_worker_knows_waits_with_a_reason(app):
    result = app.send_task("os.getcwd", time_limit=5)

    run_jobs()

    job = job_of(result)
    assert (job.status, job.attempts) == ("pending", 0)
    assert "no celery task is registered" in job.last_error


def test_the_registry_offers_celery_tasks_by_name():
    assert "celery:mail.send" in registry.known_task_paths()
    assert "celery:celery.chord" not in registry.known_task_paths()
    assert registry.paths_named("mail.send") == ["mail.send", "celery:mail.send"]
    assert registry.name_of("celery:send") == "send"


def test_each_call_with_a_repeated_id_runs():
    for text in "abc":
        tasks.note.apply_async([text], task_id="same")

    run_jobs()

    assert marks() == ["a", "b", "c"]


@pytest.mark.parametrize(
    "value",
    [{"zz": [{"b": 1, "a": 2}], "a": {}}, Decimal("1.50"), b"\xff", "a\0b", "\ud800", 1e20, float("inf"), 1.0, -0.0],
    ids=ascii,
)
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_arguments_arrive_as_through_a_broker(value, compression):
    kwargs = {"value": value, "context": 1}
    result = tasks.show.apply_async([value], kwargs, compression=compression)

    run_jobs()

    assert result.get(timeout=1) == repr(((value,), kwargs))


@pytest.mark.parametrize("arguments", ["[1.10]", '[{"a": 1, "a": 2}]', "[-0.0]"])
def test_the_text_of_a_custom_json_encoder_is_kept(app, arguments):
    body = f"[{arguments}, {{}}, {{}}]".encode()
    message = Message("celery", body, JSON, "utf-8", {"id": "1", "task": "a"}, {"delivery_info": {}})

    args, kwargs, envelope = message.to_stored(app)
    [(args,)] = run_sql("SELECT %s::jsonb::text", [json.dumps(args)])

    assert Message.from_stored(json.loads(args), kwargs, envelope).body == body


def test_an_option_that_celery_does_not_know_is_ignored_as_on_rabbitmq():
    tasks.note.apply_async(["ran"], unknown=object())

    run_jobs()

    assert marks() == ["ran"]


def test_the_error_for_a_large_pickle_names_the_call():
    with pytest.raises(ValueError, match=r"The call of \S+note is too large: its message has 850,\d+ bytes"):
        tasks.note.apply_async([bytes(850_000)], serializer="pickle")


def test_the_size_limit_is_the_backends(settings):
    attachment = "x" * 1_200_000
    with pytest.raises(ValueError, match="MAX_JSON_BYTES"):
        tasks.note.delay("mail", attachment)

    settings.TASKS = {"default": backend("default", MAX_JSON_BYTES="2M")}
    tasks.note.delay("mail", attachment)
    run_jobs()

    assert marks() == ["mail"]


def test_an_accepted_pickle_runs_and_its_arguments_are_described(app):
    app.conf.accept_content = ["json", "pickle"]
    result = tasks.show.apply_async([{1}], {"text": "a"}, serializer="pickle")

    run_jobs()

    assert result.get(timeout=1) == "(({1},), {'text': 'a'})"
    assert (job_of(result).args, job_of(result).kwargs) == (["{1}"], {"text": "a"})


def test_a_secret_in_a_pickled_frozendict_is_masked(app, admin):
    app.conf.accept_content = ["json", "pickle"]
    result = tasks.show.apply_async([frozendict(user="ada-lovelace", password="hunter2")], serializer="pickle")

    page = admin.get(f"/admin/django_pgqueue/job/{job_of(result).pk}/change/").text

    assert "ada-lovelace" in page and "hunter2" not in page


def test_a_refused_pickle_is_a_dead_letter_and_a_failed_result():
    result = tasks.show.apply_async([{1}], serializer="pickle")

    run_jobs()

    assert job_of(result).status == "failed"
    assert isinstance(result.result, ContentDisallowed) and "ContentDisallowed" in job_of(result).last_error


@commits
def test_async_code_can_send_a_task():
    async def view():
        return tasks.add.delay(1, 2)

    result = asyncio.run(view())
    run_jobs()

    assert result.get(timeout=1) == 3


@commits
def test_a_call_outside_the_transaction_survives_its_abort(app):
    with transaction.atomic():
        with pytest.raises(DatabaseError):
            run_sql("SELECT 1 / 0")
        with pytest.raises(DatabaseError, match="aborted"):
            tasks.note.delay("refused")
        with outside_transaction():
            tasks.note.delay("block")
        app.conf.broker_transport_options = {"transactional": False}
        tasks.note.delay("option")
        transaction.set_rollback(True)

    run_jobs()

    assert marks() == ["block", "option"]


@commits
@pytest.mark.parametrize(
    ("base", "option", "survives"),
    [
        ({"__module__": "celery_singleton.singleton"}, True, True),
        ({"__module__": "celery_once.tasks"}, True, True),
        ({"pgqueue_transactional": False}, True, True),
        ({"pgqueue_transactional": True, "__module__": "celery_once.tasks"}, False, False),
    ],
)
def test_a_tasks_class_decides_whether_its_calls_survive_a_rollback(app, monkeypatch, base, option, survives):
    app.conf.broker_transport_options = {"transactional": option}
    monkeypatch.setitem(app.tasks, "own", type("Own", (app.Task,), {"name": "own", **base})())

    with transaction.atomic():
        for _ in range(2):
            app.send_task("own", task_id="same")
        transaction.set_rollback(True)

    assert Job.objects.count() == (2 if survives else 0)


@commits
def test_calls_join_the_transaction_again_after_the_block():
    with transaction.atomic():
        with outside_transaction():
            kept = tasks.now.delay()
        tasks.now.delay()
        transaction.set_rollback(True)

    assert Job.objects.get().job_key == kept.id


class Tenant:
    def process_enqueue(self, task, metadata):
        metadata["tenant"] = getattr(connection, "tenant", None)


def send_in_every_way():
    async def view():
        tasks.note.delay("async")

    with outside_transaction():
        tasks.note.delay("outside")
    async_to_sync(view)()


@commits
def test_middleware_sees_the_caller_when_a_call_commits_at_once(settings, monkeypatch):
    middleware = [f"{__name__}.Tenant", "django_pgqueue.middleware.LanguageMiddleware"]
    settings.TASKS = {"default": backend("default", MIDDLEWARE=middleware)}
    monkeypatch.setattr(connections["default"], "tenant", "blue", raising=False)

    with translation.override("de"), transaction.atomic():
        send_in_every_way()
        transaction.set_rollback(True)

    assert list(Job.objects.values_list("metadata__tenant", "metadata__language")) == [("blue", "de")] * 2


def test_no_call_leaks_out_of_a_test():
    send_in_every_way()

    with second_connection() as other:
        assert (Job.objects.count(), sql(other, "SELECT count(*) FROM django_pgqueue_job")) == (2, [(0,)])


@commits
def test_async_code_is_told_if_its_sync_thread_is_busy(monkeypatch):
    monkeypatch.setattr(sources.synchronous, "BUSY_SECONDS", 0)
    is_busy, may_end = threading.Event(), threading.Event()

    async def view():
        other = asyncio.ensure_future(sync_to_async(lambda: (is_busy.set(), may_end.wait()))())
        await asyncio.to_thread(is_busy.wait)
        try:
            with pytest.raises(RuntimeError, match="Make the call through sync_to_async"):
                tasks.note.delay("refused")
        finally:
            may_end.set()
            await other

    async_to_sync(view)()

    assert not Job.objects.exists()


@commits
def test_a_sender_reconnects_after_its_session_was_ended():
    [(pid,)] = run_sql("SELECT pg_backend_pid()")
    with second_connection() as other:
        sql(other, "SELECT pg_terminate_backend(%s, 10000)", [pid])

    assert job_of(tasks.add.delay(1, 2)).status == "pending"


@commits
def test_waiting_for_an_uncommitted_call_raises_at_once():
    from celery.exceptions import TimeoutError

    committed = tasks.add.delay(1, 2)
    add = tasks.add.si(1, 2)

    with transaction.atomic():
        for signature in (add, add | add, group(add, add), chord([add, add], add)):
            with pytest.raises(RuntimeError, match="cannot start before the commit"):
                signature.delay().get(timeout=5)
        with pytest.raises(TimeoutError):
            committed.get(timeout=0.001, interval=0.001)


def test_a_queue_that_cannot_be_read_raises_a_connection_error_as_on_redis(app):
    run_sql("SET LOCAL search_path = nowhere")

    with app.connection() as broker, pytest.raises(ConnectionError, match="cannot be read"), transaction.atomic():
        broker.default_channel.client.llen("celery")
    run_sql("RESET search_path")


@pytest.mark.parametrize("queue", ["worker.celery.pidbox", "orders.reply.queue"])
def test_only_the_replies_to_commands_can_be_consumed(app, queue):
    with app.connection() as broker, pytest.raises(ImproperlyConfigured, match="cannot be consumed"):
        broker.Consumer([Queue(queue)]).consume()
