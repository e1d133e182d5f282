"""A project that has configured OpenTelemetry."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from django_pgqueue.execution import tracing


class Tracer:
    """A project with an SDK, and the spans that it has exported."""

    def __init__(self):
        self._exporter = InMemorySpanExporter()
        self.provider = TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self.tracer = self.provider.get_tracer("project")

    @property
    def spans(self):
        return {span.name: span for span in self._exporter.get_finished_spans()}


@pytest.fixture
def project(monkeypatch):
    project = Tracer()
    monkeypatch.setattr(tracing, "_tracer", lambda: project.tracer)
    monkeypatch.setattr(tracing, "is_enabled", lambda: True)
    return project
