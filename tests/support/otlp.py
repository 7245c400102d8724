"""OpenTelemetry test helpers: a tracer provider for this process, and a local OTLP collector."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from google.protobuf.json_format import ParseDict
from opentelemetry import trace
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider


class Collector:
    """Stores the spans and log entries that it receives, and the headers of the last request."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.logs: list[dict[str, str | int]] = []
        """Each entry has its own and its resource's attributes; `body` is the log message."""
        self.headers: dict[str, str] = {}
        self.answer = 200
        """The HTTP status of responses. Requests are stored only if it is 200."""

    def of(self, trace_id: int) -> dict[bytes, Span]:
        """Return the spans of a trace, by their ids."""
        return {span.span_id: span for span in list(self.spans) if span.trace_id == trace_id.to_bytes(16)}

    def take(self, path: str, body: bytes) -> None:
        if path == "/v1/traces":
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                for scope in resource.scope_spans:
                    self.spans.extend(scope.spans)
            return
        assert path == "/v1/logs"
        for source in ParseDict(json.loads(body), ExportLogsServiceRequest()).resource_logs:
            for record in source.scope_logs[0].log_records:
                attributes = {
                    attribute.key: attribute.value.string_value
                    for attribute in (*source.resource.attributes, *record.attributes)
                }
                number = record.severity_number
                self.logs.append({**attributes, "body": record.body.string_value, "severity": number})


@contextmanager
def collecting(port: int = 0, address: str = "127.0.0.1") -> Iterator[tuple[Collector, str]]:
    """Run an OTLP/HTTP collector on ``port`` (0: any free port); yield the collector and its URL."""
    collector = Collector()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            collector.headers = dict(self.headers)
            if collector.answer == 200:
                collector.take(self.path, body)
            self.send_response(collector.answer)
            self.send_header("Location", "/login")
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
