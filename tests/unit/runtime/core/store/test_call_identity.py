"""Which headers tell two calls with the same arguments apart."""

from __future__ import annotations

import json
from typing import Any

import pytest

from clusterkit.runtime.contract import custom_properties
from clusterkit.runtime.contract.headers import Headers
from clusterkit.runtime.contract.x_death import BROKER_HEADERS
from clusterkit.runtime.core.store.call_identity import of_message


@pytest.mark.parametrize(
    "header",
    [
        lambda value: {"tenant": value},
        lambda value: {"purchase_request_id": value},
        lambda value: {"headers": {"tenant": value, "sentry-trace": "1"}},
        lambda value: {"baggage": f"sentry-trace_id=1, tenant={value}"},
        lambda value: {"stamps": {"tenant": value}},
        lambda value: {"__django_structlog__": {"request_id": "1", "user_id": value}},
        lambda value: {custom_properties.HEADER: json.dumps({"tenant": value})},
    ],
)
def test_a_value_of_the_app_counts(header: Any) -> None:
    assert of_message(header("a"), {}) == of_message(header("a"), {}) != of_message(header("b"), {})


def test_a_property_counts_unless_it_identifies_the_message() -> None:
    assert of_message({}, {"app_id": "a"}) != of_message({}, {"app_id": "b"})
    assert of_message({}, {"message_id": "1", "correlation_id": "1", "reply_to": "1"}) == {}


def test_traces_request_ids_and_the_headers_of_a_delivery_do_not_count() -> None:
    names = (
        "traceparent tracestate sentry-trace x-datadog-trace-id X-B3-SpanId X-Request-ID request_id requestId"
        " CORRELATION_ID trace-published-at id retries eta parent_id root_id group argsrepr origin"
    )
    headers = dict.fromkeys([*names.split(), *BROKER_HEADERS, *Headers.__annotations__], "1")
    nested = {
        "baggage": "sentry-trace_id=1,sentry-sampled=true",
        "headers": {"sentry-task-enqueued-time": 1},
        custom_properties.HEADER: json.dumps({"request_id": "1"}),
    }
    assert of_message(headers | nested, {}) == {}
