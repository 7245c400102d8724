"""OpenTelemetry test helpers: a tracer provider for this process, and a local OTLP collector."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider


class Collector:
    """Stores the spans that it receives."""

    def __init__(self) -> None:
        self.spans: list[Span] = []

    def of(self, trace_id: int) -> dict[bytes, Span]:
        """Return the spans of a trace, by their ids."""
        return {span.span_id: span for span in list(self.spans) if span.trace_id == trace_id.to_bytes(16)}

    def take(self, path: str, body: bytes) -> None:
        assert path == "/v1/traces"
        for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
            for scope in resource.scope_spans:
                self.spans.extend(scope.spans)


@contextmanager
def collecting(port: int = 0, address: str = "127.0.0.1") -> Iterator[tuple[Collector, str]]:
    """Run an OTLP/HTTP collector on ``port`` (0: any free port); yield the collector and its URL."""
    collector = Collector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            collector.take(self.path, body)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the standard library's name
            """Disable request logging."""

    with ThreadingHTTPServer((address, port), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield collector, f"http://{address}:{server.server_port}"
        server.shutdown()


@contextmanager
def set_up(processor: SpanProcessor) -> Iterator[None]:
    """Install a global tracer provider for the duration of the block, as an instrumented program does."""
    provider = TracerProvider()
    provider.add_span_processor(processor)
    with pytest.MonkeyPatch.context() as patch:
        # `set_tracer_provider` cannot be undone, and trace headers would break tests that compare messages.
        patch.setattr(trace, "_TRACER_PROVIDER", provider)
        yield
    provider.shutdown()
