"""Passes the sender's OpenTelemetry trace context to the worker in the `traceparent` message header."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from typing import Any


def sending(task: str, task_id: str, headers: dict[str, Any]) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that records the sending of a task as an OpenTelemetry span.

    The span's trace context is added to the message ``headers``. If the app has set no tracer provider,
    nothing is recorded, because a span makes sending about 17% slower.
    """
    if not is_on():
        return contextlib.nullcontext()
    return _span(sys.modules["opentelemetry.trace"], task, task_id, headers)


def is_on() -> bool:
    """Return whether the app has set an OpenTelemetry tracer provider."""
    trace = sys.modules.get("opentelemetry.trace")
    return trace is not None and not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)


@contextlib.contextmanager
def _span(trace: Any, task: str, task_id: str, headers: dict[str, Any]) -> Iterator[None]:
    from opentelemetry import propagate  # noqa: PLC0415

    attributes = {"celery.task_name": task, "messaging.message.id": task_id}
    with trace.get_tracer("clusterkit").start_as_current_span(
        f"apply_async/{task}", kind=trace.SpanKind.PRODUCER, attributes=attributes
    ):
        propagate.inject(headers)
        yield
