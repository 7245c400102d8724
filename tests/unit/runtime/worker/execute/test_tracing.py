"""A task continues its sender's trace, and invalid trace headers do no harm."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from typing import Any

import pytest
from celery import Celery
from celery.concurrency import thread
from opentelemetry import trace
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from clusterkit.runtime.configuration import protect
from clusterkit.runtime.core.publish import frames
from clusterkit.runtime.worker import wrappers
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.execute import tracing
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed
from tests.support.servers import otlp

#: A trace id and a span id from another program.
PARENT = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331")


class UnprintableError(Exception):
    """Raises from repr() and str()."""

    def __repr__(self) -> str:
        raise ValueError("no")

    __str__ = __repr__


@pytest.fixture(scope="module")
def spans() -> Iterator[InMemorySpanExporter]:
    """The exporter that collects this process's spans."""
    exporter = InMemorySpanExporter()
    with otlp.set_up(SimpleSpanProcessor(exporter)):
        yield exporter


@pytest.fixture(scope="module")
def node(spans: InMemorySpanExporter) -> Iterator[Node]:
    app = protect(Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False))

    @app.task(name="unit.divide", shared=False)
    def divide(by: int) -> float:
        if by < 0:
            raise UnprintableError
        return 1 / by

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wrappers, "span_wrapper", tracing.traced)
        made = Node(app, thread.TaskPool, Consumer)
        with made.activated():
            yield made


def run(node: Node, spans: InMemorySpanExporter, by: int, **headers: Any) -> tuple[str, Any]:
    """Run a task; return how its message was settled, and the task's span."""
    spans.clear()
    id_ = str(uuid.uuid4())
    node.receive(Fuzzed({"task": "unit.divide", "id": id_, **headers}, f"[[{by}], {{}}, {{}}]".encode()))
    outcome = node.outcome(node.number)
    (span,) = spans.get_finished_spans()
    assert span.attributes is not None
    assert span.attributes["messaging.message.id"] == id_
    assert span.attributes["messaging.destination.name"] == "default"
    return outcome, span


def test_a_task_continues_the_trace_of_its_message(node: Node, spans: InMemorySpanExporter) -> None:
    outcome, span = run(node, spans, 1, traceparent="-".join(["00", *PARENT, "01"]))
    assert (outcome, span.name, span.status.status_code) == (
        "ack",
        "run/unit.divide",
        trace.StatusCode.UNSET,
    )
    assert (f"{span.context.trace_id:032x}", f"{span.parent.span_id:016x}") == PARENT


@pytest.mark.parametrize(("by", "error"), [(0, "ZeroDivisionError"), (-1, "UnprintableError")])
def test_records_a_tasks_exception_in_its_span(
    by: int, error: str, node: Node, spans: InMemorySpanExporter
) -> None:
    outcome, span = run(node, spans, by)
    assert (outcome, span.attributes["celery.state"]) == ("ack", "FAILURE")
    assert span.status.status_code is trace.StatusCode.ERROR
    assert [event.attributes["exception.type"] for event in span.events] == [error]


@pytest.mark.parametrize("parent", [5, None, "", "00-x", ["00"], {"a": 1}])
def test_an_invalid_trace_header_starts_a_new_trace(
    parent: Any, node: Node, spans: InMemorySpanExporter
) -> None:
    outcome, span = run(node, spans, 1, traceparent=parent, tracestate=parent, baggage=parent)
    assert (outcome, span.parent) == ("ack", None)


def test_published_messages_carry_the_current_trace(node: Node, spans: InMemorySpanExporter) -> None:
    spans.clear()
    divide = node.app.tasks["unit.divide"]
    with trace.get_tracer("unit").start_as_current_span("a web request") as request:
        with frames.captured(node.app) as messages:
            divide.delay(1)
            node.app.send_task("of.another.app")
        headers = [each.content.properties["application_headers"]["traceparent"] for each in messages]
    *sent, last = spans.get_finished_spans()
    assert last.name == "a web request"
    assert [span.name for span in sent] == ["apply_async/unit.divide", "apply_async/of.another.app"]
    assert {span.parent and span.parent.span_id for span in sent} == {request.get_span_context().span_id}
    contexts = [span.context for span in sent if span.context]
    assert [header.split("-")[1:3] for header in headers] == [
        [f"{context.trace_id:032x}", f"{context.span_id:016x}"] for context in contexts
    ]


def test_bulk_messages_carry_the_current_trace(node: Node, spans: InMemorySpanExporter) -> None:
    spans.clear()
    maker = frames.Maker(node.app, node.app.tasks["unit.divide"], {})
    with trace.get_tracer("unit").start_as_current_span("a web request") as request:
        heads = [maker.message(number, str(uuid.uuid4()), (1,), {}).head for number in range(3)]
    trace_id = f"{request.get_span_context().trace_id:032x}".encode()
    assert [head.count(trace_id) for head in heads] == [1, 1, 1]
    assert len(spans.get_finished_spans()) == len(heads) + 1, "each message has its own span"
