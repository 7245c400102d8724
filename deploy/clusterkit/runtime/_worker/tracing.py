"""Sends traces of the tasks that run here to a collector (`traces` in the inventory).

Without OpenTelemetry's own instrumentation of Celery: docs/decisions/0062. Only clusters with traces install
what this module imports.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
from typing import TYPE_CHECKING, Any, Final

from celery import signals, states
from kombu.utils.encoding import safe_repr
from opentelemetry import propagate, trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExportResult

from clusterkit.runtime._config import size_limits
from clusterkit.runtime._config.node_name import logical
from clusterkit.runtime._config.queues import named
from clusterkit.runtime._worker import failures

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from opentelemetry.sdk.trace import ReadableSpan

#: Seconds that the end of a process waits for its last spans to be sent.
_PATIENCE: Final = 1.0


class Exporter(OTLPSpanExporter):
    """Sends spans, and knows whether the collector took the newest."""

    taken = False

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Send ``spans``; of a collector that takes none the log tells once, with the reason."""
        result = super().export(spans)
        self.taken = result is SpanExportResult.SUCCESS
        logging.getLogger(OTLPSpanExporter.__module__).disabled = not self.taken
        return result


def attach(collector: str, pool: Any) -> None:
    """Have the tasks that ``pool`` runs traced; call it before it starts."""
    failures.around = traced
    if pool.uses_semaphore:  # of processes: a thread that sends spans has to begin after the fork
        signals.worker_process_init.connect(lambda **_: begin(collector), weak=False)
    else:
        begin(collector)


def begin(collector: str) -> None:
    """Send the spans of this process to ``collector``, unless the app itself sends them somewhere.

    A thread sends them, a few seconds later. While the collector does not answer, spans are dropped.
    """
    if not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return
    about = {
        "service.name": logical(os.environ.get("CLUSTERKIT_SERVICE", "")),
        "service.version": os.environ.get("CLUSTERKIT_RELEASE", ""),
        "host.name": socket.gethostname(),
    }
    provider = TracerProvider(resource=Resource.create(about), shutdown_on_exit=False)
    exporter = Exporter(f"{collector}/v1/traces")
    provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)

    def end(**_: Any) -> None:
        if exporter.taken:  # else tasks would wait for the process that follows
            last = threading.Thread(target=provider.shutdown, daemon=True)
            last.start()
            last.join(_PATIENCE)  # OpenTelemetry itself waits for up to half a minute

    for signal in (signals.worker_process_shutdown, signals.worker_shutdown):
        signal.connect(end, weak=False)


def traced(task: Any, tracer: Callable[..., Any]) -> Callable[..., Any]:
    """Return ``tracer``, which runs ``task``, with a span around each run."""
    spans = trace.get_tracer("clusterkit")
    headers = propagate.get_global_textmap().fields

    def run(uuid: str, args: Any, kwargs: Any, request: Any = None) -> Any:
        said = request or {}
        # Whoever sent the message may have written anything.
        context = propagate.extract({name: said[name] for name in headers if isinstance(said.get(name), str)})
        attributes = {
            "celery.task_name": task.name,
            "celery.retries": said.get("retries") or 0,
            "messaging.message.id": uuid,
            "messaging.destination.name": named(said.get("delivery_info") or {}) or "",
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
                _tell(span, outcome)
            return outcome

    return run


def _tell(span: trace.Span, outcome: Any) -> None:
    """Have ``span`` say how its task ended, which did not return."""
    state, error = outcome.info.state, outcome.info.retval
    span.set_attribute("celery.state", state)
    if state == states.FAILURE:
        # Not OpenTelemetry's record_exception, which fails for errors that cannot be printed.
        text = size_limits.shortened(safe_repr(error))
        span.set_status(trace.StatusCode.ERROR, text)
        about = {
            "exception.type": type(error).__name__,
            "exception.message": text,
            "exception.stacktrace": size_limits.shortened(str(outcome.retval.traceback)),
        }
        span.add_event("exception", about)
