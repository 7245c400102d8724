"""Selects the headers that tell two calls with the same arguments apart, for unique tasks and named jobs.

Any header of the app may choose a tenant or a user, so all of them count, except those whose name says that
they only trace a call. Leaving out whatever differs between two calls would also leave out a signed token.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from kombu.utils import json

from clusterkit.runtime.contract import custom_properties
from clusterkit.runtime.core.store.task_context import TaskContext

#: The names of W3C's trace context, Sentry, Zipkin, Jaeger, Datadog, New Relic, Elastic, AWS and Google, of
#: request IDs, and any that the app starts with `trace-`.
_PER_CALL: Final = re.compile(
    r"traceparent|tracestate|b3|uber-trace-id|newrelic|elasticapm|x-amzn-trace-id|x-cloud-trace-context"
    r"|(trace|sentry|x-b3|x-datadog)-.*|(x[-_])?(request|correlation|trace|span)[-_]?id"
    r"|celery_parent_id|parent_task_id",
    re.IGNORECASE,
)
#: The AMQP properties that an option of `apply_async` can set, and that do not identify a single message.
_PROPERTIES: Final = ("app_id", "type", "cluster_id")


def of_message(headers: Mapping[str, Any], properties: Mapping[str, Any]) -> dict[str, Any]:
    """Return the app's headers, stamps and custom options in a message, without those that trace it."""
    own = TaskContext.of(headers).headers or {}
    if options := own.pop(custom_properties.HEADER, None):
        own["properties"] = json.loads(options)
    own["stamps"] = headers.get("stamps") or {}
    own |= {f"properties.{name}": properties[name] for name in _PROPERTIES if properties.get(name)}
    return without_tracing(own)


def without_tracing(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``fields`` without those that trace a call, also in nested dicts. Empty dicts are left out."""
    kept = {}
    for name, value in fields.items():
        if name == "baggage" and isinstance(value, str):
            # W3C's baggage holds the app's own values, such as a tenant, beside those of Sentry.
            members = (member.strip().partition("=") for member in value.split(","))
            rest: Any = without_tracing({key: text for key, _, text in members})
        else:
            rest = without_tracing(value) if isinstance(value, dict) else value
        is_empty = isinstance(rest, dict) and not rest
        if not (is_empty or _PER_CALL.fullmatch(str(name))):
            kept[name] = rest
    return kept
