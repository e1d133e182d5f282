"""Install the packages' own hooks for psycopg, and record what they see. No agent is started."""

import threading
from contextlib import nullcontext

import psycopg

thread = threading.local()  # Its attribute `observers` has a name for each query that a package has seen.


def saw(name):
    getattr(thread, "observers", []).append(name)
    return nullcontext()


def install(setup):
    if "prometheus" in setup:
        from django_prometheus.db import execute_total

        labels = execute_total.labels
        execute_total.labels = lambda alias, vendor: saw(f"prometheus {alias}") and labels(alias, vendor)
    if "opentelemetry" in setup:
        from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
        from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

        class Processor(SpanProcessor):
            def on_end(self, span):
                saw("opentelemetry")

        provider = TracerProvider()
        provider.add_span_processor(Processor())
        PsycopgInstrumentor().instrument(tracer_provider=provider)
    if "newrelic" in setup:
        from newrelic.hooks import database_dbapi2, database_psycopg

        database_psycopg.instrument_psycopg(psycopg)
        database_dbapi2.DatabaseTrace = lambda *args, **kwargs: saw("newrelic")
    if "elastic" in setup:
        from elasticapm.instrumentation.packages import dbapi2
        from elasticapm.instrumentation.packages.psycopg import PsycopgInstrumentation

        PsycopgInstrumentation().instrument()
        dbapi2.capture_span = lambda *args, **kwargs: saw("elastic")
