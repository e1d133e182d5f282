"""
Spans for OpenTelemetry, if the project has set up its SDK: one for each enqueue, and one for each attempt.

The job carries the context of its enqueue. So an attempt belongs to the trace of the request that has enqueued the job,
whichever process runs it.

A project's samplers, propagators and span processors run in here. What they raise is logged, and costs only the span.
"""

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any

from django_pgqueue.core.errors import get_class_path
from django_pgqueue.core.outcomes import Failed, Outcome, Retried

if TYPE_CHECKING:
    from django_pgqueue.core.outcomes import ClaimedJob

try:
    from opentelemetry import propagate, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    _is_installed = False
else:
    _is_installed = True
    _tracer = trace.get_tracer("django_pgqueue")

logger = logging.getLogger("django_pgqueue")

MAX_CONTEXT_CHARS = 2_000  # a project may put anything into its baggage


@cache
def is_enabled() -> bool:
    """Whether the project had an SDK when this was first asked. Only then may spans be made."""
    # Otherwise a span would do nothing, and take as long as the rest of a short job.
    return _is_installed and not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


@contextmanager
def enqueueing(task_path: str, queue_name: str) -> Iterator[str | None]:
    """Make a span for an enqueue. Yield its context for the job to carry, ``None`` if it has none."""
    attributes = _attributes(task_path, queue_name, "send", "enqueue")
    with _current_span(f"enqueue {task_path}", None, kind=trace.SpanKind.PRODUCER, attributes=attributes) as span:
        try:
            yield _context_to_carry()
        except Exception as error:
            with _logging_errors():
                span.set_attribute("error.type", get_class_path(type(error)).removeprefix("builtins."))
            raise


def headers() -> dict[str, str]:
    """Return the W3C headers of the current span, if there is one. Baggage is left out: it stays within the project."""
    carrier: dict[str, str] = {}
    if is_enabled():
        with _logging_errors():
            TraceContextTextMapPropagator().inject(carrier)
    return carrier


def _context_to_carry() -> str | None:
    carrier: dict[str, str] = {}
    with _logging_errors():
        propagate.inject(carrier)
    if len(context := json.dumps(carrier)) > MAX_CONTEXT_CHARS:
        context = json.dumps({name: value for name, value in carrier.items() if name == "traceparent"})
    return context if carrier else None


class RunSpan:
    """The span of an attempt."""

    def __init__(self, span: "trace.Span") -> None:
        self._span = span

    def end_with(self, outcome: Outcome, error: BaseException | None) -> None:
        """Say how the attempt has ended. *error* is what was raised, if anything."""
        with _logging_errors():
            self._span.set_attribute("pgqueue.outcome", type(outcome).__name__.lower())
            if isinstance(outcome, Retried | Failed):
                self._span.set_attribute("error.type", outcome.error.class_path.removeprefix("builtins."))
                if error is not None:
                    self._span.record_exception(error)
                self._span.set_status(trace.StatusCode.ERROR, outcome.error.summary)


@contextmanager
def running(job: "ClaimedJob") -> Iterator[RunSpan]:
    """Make a span for an attempt of *job*."""
    attributes: dict[str, str | int] = {
        **_attributes(job.task_path, job.queue_name, "process", "run"),
        "messaging.message.id": str(job.id),
        "pgqueue.attempt": job.attempts,
    }
    context = None
    with _logging_errors():
        context = propagate.extract(_carrier(job.trace))
    with _current_span(f"run {job.task_path}", context, kind=trace.SpanKind.CONSUMER, attributes=attributes) as span:
        yield RunSpan(span)


@contextmanager
def _current_span(name: str, context: Any, **options: Any) -> Iterator["trace.Span"]:
    """Make a span, which is the current one in this block. If that fails, its place is taken by one without effect."""
    span = trace.NoOpTracer().start_span(name, context)
    with _logging_errors():
        span = _tracer.start_span(name, context, **options)
    try:
        with trace.use_span(span):
            yield span
    finally:
        with _logging_errors():
            span.end()


@contextmanager
def _logging_errors() -> Iterator[None]:
    try:
        yield
    except Exception:
        logger.warning("OpenTelemetry has failed in this project; a span or its context is lost.", exc_info=True)


def _carrier(text: str | None) -> dict[str, str]:
    """Return what `enqueueing` has yielded, or nothing if someone has written something else."""
    try:
        carrier = json.loads(text or "{}")
    except ValueError:
        return {}
    if not isinstance(carrier, dict):
        return {}
    return {name: value for name, value in carrier.items() if isinstance(value, str)}


def _attributes(task_path: str, queue_name: str, operation_type: str, operation_name: str) -> dict[str, str]:
    """Return the attributes that OpenTelemetry's conventions for messaging ask for, and the task."""
    return {
        "messaging.system": "django_pgqueue",
        "messaging.operation.type": operation_type,
        "messaging.operation.name": operation_name,
        "messaging.destination.name": queue_name,
        "pgqueue.task": task_path,
    }
