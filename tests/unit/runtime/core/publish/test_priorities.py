"""Task priorities on each broker version."""

from __future__ import annotations

import warnings
from types import SimpleNamespace

import amqp
import pytest
from kombu.transport.native_delayed_delivery import calculate_routing_key

from clusterkit.runtime.core.publish import priorities

DELAYED = calculate_routing_key(90, "cpu")


@pytest.mark.parametrize(
    ("version", "routing_key", "sent"),
    [("4.0.5", "cpu", 9), ("4.0.5", DELAYED, None), ("4.3.6", "cpu", 9), ("4.3.6", DELAYED, 9)],
)
def test_delayed_task_loses_its_priority_where_it_would_block_others(
    version: str, routing_key: str, sent: int | None
) -> None:
    connection = SimpleNamespace(server_properties={"version": version})
    assert priorities.fitted(9, connection, routing_key) == sent
    assert priorities.fitted(None, connection, routing_key) is None


def test_ignored_priority_warns_once() -> None:
    priorities._warn.cache_clear()
    connection = SimpleNamespace(server_properties={"version": "3.10.8"})
    with pytest.warns(UserWarning, match="no priorities in RabbitMQ 3.10.8"):
        priorities.fitted(9, connection, "cpu")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert priorities.fitted(9, connection, DELAYED) == 9, "a retry sees it in its request"


def test_only_the_priority_is_removed_from_encoded_properties() -> None:
    properties = {"content_type": "application/json", "delivery_mode": 2, "correlation_id": "a"}
    headers = {"task": "unit.take", "number": 7, "nothing": None, "list": [1, "b"]}
    urgent = amqp.Message("", application_headers=headers, priority=9, **properties)
    plain = amqp.Message("", application_headers=headers, **properties)
    assert priorities.without(urgent._serialize_properties()) == plain._serialize_properties()
