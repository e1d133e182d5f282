"""Spans for enqueues and attempts. All spans of a job share a trace."""

import psycopg
import pytest
from django.db import ProgrammingError
from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import SpanProcessor

from django_pgqueue import publish
from django_pgqueue.execution import tracing
from django_pgqueue.messaging import broker
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.app import tasks, worker_tasks
from tests.support.helpers import row, run_sql, worker_session
from tests.support.projects.tracing import project as project

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize("task", [tasks.act, tasks.act_async], ids=["sync", "async"])
def test_job_runs_in_the_trace_of_the_enqueueing_request(project, monkeypatch, task):
    def look_up():
        with project.tracer.start_as_current_span("query"):
            return None

    async def look_up_async():
        return look_up()

    monkeypatch.setitem(tasks.ACTS, "look up", look_up_async if task is tasks.act_async else look_up)
    with project.tracer.start_as_current_span("request"):
        task.enqueue("look up")

    [ran] = run_jobs()

    assert ran.status == "SUCCESSFUL"
    request, enqueue, run, query = (
        project.spans[name] for name in ("request", f"enqueue {task.module_path}", f"run {task.module_path}", "query")
    )
    assert [span.parent.span_id for span in (enqueue, run, query)] == [
        span.context.span_id for span in (request, enqueue, run)
    ]
    assert run.attributes["messaging.message.id"] == str(ran.job_id)


def test_every_way_to_enqueue_carries_the_trace(project):
    tasks.add.enqueue(1, 2)
    tasks.add.using(job_key="a").enqueue(1, 2)
    tasks.add.enqueue_many([[1, 2], [3, 4]])
    tasks.add.enqueue_many([[1, 2]], job_keys=["b"])

    assert [trace is not None and "traceparent" in trace for trace in Job.objects.values_list("trace", flat=True)] == [
        True
    ] * 5


def test_failed_attempt_records_its_error(project):
    tasks.refuse_order.enqueue(1)

    run_jobs()

    span = project.spans["run tests.support.app.tasks.refuse_order"]
    assert span.status.status_code == trace.StatusCode.ERROR
    assert [event.name for event in span.events] == ["exception"]
    assert span.attributes["pgqueue.outcome"] == "retried"


def test_large_baggage_is_dropped(project, monkeypatch):
    monkeypatch.setattr(tracing, "MAX_CONTEXT_CHARS", 10)

    tasks.add.enqueue(1, 2)

    assert list(tracing._parse_context(Job.objects.get().trace)) == ["traceparent"]


def test_nothing_is_stored_without_an_sdk():
    tasks.add.enqueue(1, 2)
    tasks.add.enqueue_many([[1, 2]])

    assert [result.return_value for result in run_jobs()] == [3, 3]
    assert set(Job.objects.values_list("trace", flat=True)) == {None}


class Broken(SpanProcessor):
    """A project's span processor that raises at *point*."""

    def __init__(self, point):
        setattr(self, point, self.fail)

    def fail(self, *args, **kwargs):
        raise LookupError("no such exporter")


@pytest.mark.parametrize("point", ["on_start", "on_end", "inject", "extract"])
def test_failing_processor_or_propagator_loses_no_job(project, monkeypatch, caplog, point):
    if point.startswith("on_"):
        project.provider.add_span_processor(Broken(point))
    else:
        monkeypatch.setattr(propagate, point, Broken(point).fail)
    tasks.add.enqueue(1, 2)
    tasks.add.enqueue_many([[1, 2]])

    assert [result.return_value for result in run_jobs()] == [3, 3]
    assert "no such exporter" in caplog.text


def test_failed_enqueue_still_raises(project):
    with pytest.raises(LookupError), tracing.enqueueing("shop.tasks.charge", "default"):
        raise LookupError

    assert project.spans["enqueue shop.tasks.charge"].status.status_code == trace.StatusCode.ERROR


@pytest.mark.parametrize("trace", ["{", "[1]", '{"traceparent": "nonsense"}', '{"traceparent": 7}'])
def test_invalid_trace_context_does_not_prevent_running(project, trace):
    tasks.add.enqueue(1, 2)
    Job.objects.update(trace=trace)

    assert [result.return_value for result in run_jobs()] == [3]


@pytest.mark.django_db(transaction=True)
def test_task_in_a_worker_sees_the_trace_of_its_request(project, start_worker):
    with project.tracer.start_as_current_span("request") as request:
        jobs = [task.enqueue() for task in (worker_tasks.tell_trace, worker_tasks.tell_trace_async)]

    start_worker("--burst", TRACE="1").wait()

    found = {row(job.job_id, "return_value") for job in jobs}
    assert found == {(trace.format_trace_id(request.get_span_context().trace_id),)}


def test_message_carries_the_trace_it_was_published_in(project, use_broker, monkeypatch):
    sent = []
    use_broker("memory://")
    monkeypatch.setattr(broker, "send", lambda url, message: sent.append(message))
    with project.tracer.start_as_current_span("request") as request:
        publish("orders.paid", {})
    publish("orders.paid", {})

    run_jobs()

    inside, outside = (trace.get_current_span(propagate.extract(each.headers)).get_span_context() for each in sent)
    assert (inside.trace_id, inside.span_id) == (request.context.trace_id, request.context.span_id)
    assert outside.is_valid
    assert outside.trace_id != inside.trace_id


def test_message_keeps_the_trace_header_of_its_caller(project, use_broker, monkeypatch):
    sent = []
    traceparent = f"00-{'a' * 32}-{'b' * 16}-01"
    use_broker("memory://")
    monkeypatch.setattr(broker, "send", lambda url, message: sent.append(message))
    with project.tracer.start_as_current_span("request"):
        publish("orders.paid", {}, headers={"traceparent": traceparent})

    run_jobs()

    assert [message.headers["traceparent"] for message in sent] == [traceparent]


def test_spans_follow_the_messaging_conventions(project):
    tasks.refuse_order.enqueue(7)
    run_jobs()
    run_sql("SET LOCAL search_path = nowhere")
    with pytest.raises(ProgrammingError):
        tasks.nothing.enqueue()

    attributes = [span.attributes for span in project.spans.values()]
    assert [(each["messaging.operation.name"], each.get("error.type")) for each in attributes] == [
        ("enqueue", None),
        ("run", "ValueError"),
        ("enqueue", "django.db.utils.ProgrammingError"),
    ]


def test_workers_own_statements_are_not_instrumented(project, monkeypatch):
    connect = psycopg.Connection.connect.__func__

    def instrumented(cls, cursor_factory=psycopg.Cursor, **parameters):
        """The instrumentor for psycopg passes a subclass of the cursor factory."""

        class Traced(cursor_factory):
            execute = project.tracer.start_as_current_span("query")(cursor_factory.execute)

        return connect(cls, cursor_factory=Traced, **parameters)

    monkeypatch.setattr(psycopg.Connection, "connect", classmethod(instrumented))

    with worker_session() as session, session.transaction():
        assert project.spans == {}
