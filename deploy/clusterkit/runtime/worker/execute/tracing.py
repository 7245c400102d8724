"""Exports a span for each task to an OpenTelemetry collector (`traces` in the inventory).

This module does not use OpenTelemetry's Celery instrumentation, which slows bulk publishing tenfold. The
OpenTelemetry packages are installed only on clusters that set `traces`.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final

from celery import signals, states
from kombu.utils.encoding import safe_repr
from opentelemetry import propagate, trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExportResult

from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.masking import shortening

#: Seconds that an exiting process waits for its last spans to be exported.
_SHUTDOWN_TIMEOUT: Final = 1.0


class Exporter(OTLPSpanExporter):
    """An OTLP exporter that remembers whether its latest export succeeded."""

    succeeded = False

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Export ``spans``. While the collector is down, only the first failure is logged."""
        result = super().export(spans)
        self.succeeded = result is SpanExportResult.SUCCESS
        logging.getLogger(OTLPSpanExporter.__module__).disabled = not self.succeeded
        return result


def attach(collector: str, pool: Any) -> None:
    """Export the spans of `traced` to the OpenTelemetry ``collector``. Call this before ``pool`` starts."""
    if pool.uses_semaphore:  # prefork: the exporter thread must start after the fork
        signals.worker_process_init.connect(lambda **_: start_exporting(collector), weak=False)
    else:
        start_exporting(collector)


def start_exporting(collector: str) -> None:
    """Export the spans of this process to ``collector``, unless the app has set its own tracer provider.

    A thread exports the spans every few seconds. Spans are dropped while the collector is unreachable.
    """
    if not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return
    attributes = {
        "service.name": logical(os.environ.get("CLUSTERKIT_SERVICE", "")),
        "service.version": os.environ.get("CLUSTERKIT_RELEASE", ""),
        "host.name": socket.gethostname(),
    }
    provider = TracerProvider(resource=Resource.create(attributes), shutdown_on_exit=False)
    exporter = Exporter(f"{collector}/v1/traces")
    provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    def flush(**_: Any) -> None:
        if exporter.succeeded:  # otherwise waiting would only delay the replacement process
            last = threading.Thread(target=provider.shutdown, daemon=True)
            last.start()
            last.join(_SHUTDOWN_TIMEOUT)  # OpenTelemetry itself waits for up to half a minute

    for signal in (signals.worker_process_shutdown, signals.worker_shutdown):
        signal.connect(flush, weak=False)


def traced(task: Any, tracer: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``tracer``, Celery's function that executes ``task``, in an OpenTelemetry span."""
    spans = trace.get_tracer("clusterkit")
    headers = propagate.get_global_textmap().fields

    def run(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        fields = request or {}
        # The headers come from the producer and may have any type.
        context = propagate.extract(
            {name: fields[name] for name in headers if isinstance(fields.get(name), str)}
        )
        attributes = {
            "celery.task_name": task.name,
            "celery.retries": fields.get("retries") or 0,
            "messaging.message.id": uuid,
            "messaging.destination.name": named(fields.get("delivery_info") or {}) or "",
        }
        with spans.start_as_current_span(
            f"run/{task.name}",
            context,
            trace.SpanKind.CONSUMER,
            attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:
            outcome = tracer(uuid, args, kwargs, request)
            if outcome.info:
                _record_outcome(span, outcome)
            return outcome

    return run


def _record_outcome(span: trace.Span, outcome: Any) -> None:
    state, error = outcome.info.state, outcome.info.retval
    span.set_attribute("celery.state", state)
    if state == states.FAILURE:
        # Not OpenTelemetry's record_exception, which fails for errors that cannot be printed.
        text = shortening.shortened(safe_repr(error))
        span.set_status(trace.StatusCode.ERROR, text)
        attributes = {
            "exception.type": type(error).__name__,
            "exception.message": text,
            "exception.stacktrace": shortening.shortened(str(outcome.retval.traceback)),
        }
        span.add_event("exception", attributes)
