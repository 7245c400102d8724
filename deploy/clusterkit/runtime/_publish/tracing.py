"""Takes the trace that a task is sent in along with its message, in OpenTelemetry's header `traceparent`.

For each program that sends tasks and has set up OpenTelemetry. `worker.tracing` goes on with it.
"""

from __future__ import annotations

import contextlib
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextlib.contextmanager
def sending(task: str, task_id: str, headers: dict[str, Any]) -> Iterator[None]:
    """Have the message with these ``headers`` be sent as a part of its sender's trace.

    Nothing happens in a program that has not set up OpenTelemetry, which need not be installed. Where it is,
    redis-py 8.1 imports it, and a span that nobody gets costs a sixth of what the message does.
    """
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        yield
        return
    from opentelemetry import propagate  # noqa: PLC0415

    attributes = {"celery.task_name": task, "messaging.message.id": task_id}
    with trace.get_tracer("clusterkit").start_as_current_span(
        f"apply_async/{task}", kind=trace.SpanKind.PRODUCER, attributes=attributes
    ):
        propagate.inject(headers)
        yield
