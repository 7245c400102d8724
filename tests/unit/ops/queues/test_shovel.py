"""The remaining delay of a delayed task that moves to another cluster."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from kombu.transport.native_delayed_delivery import calculate_routing_key

from clusterkit.ops.queues.shovel import seconds_left
from clusterkit.ops.queues.transport import Message
from clusterkit.runtime.compat.amqp.delays import MAX_DELAY
from clusterkit.runtime.contract.headers import TURN

NOW = datetime(2027, 1, 1, 12, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({"eta": "2027-01-01T12:00:10+00:00"}, 10),
        ({"eta": "2027-01-01T14:00:10+02:00"}, 10),
        ({"eta": "2027-01-01T12:00:10"}, 10),
        ({"eta": "2027-01-01T12:00:00.1+00:00"}, 1),
        ({"eta": "2027-01-01T11:00:00+00:00"}, 0),
        ({"eta": "2100-01-01T00:00:00+00:00"}, MAX_DELAY),
        ({"eta": None, TURN: NOW + 10}, 0),
        # Without an eta: of the levels 64 + 32 + 4 s, the first has passed.
        ({}, 36),
        ({"eta": None}, 36),
        ({"eta": "soon"}, 36),
    ],
)
def test_remaining_delay_is_never_too_short(headers: dict[str, Any], seconds: int) -> None:
    message = Message(b"", {}, headers, routing_key=calculate_routing_key(100, "cpu"))
    assert seconds_left(message, 5, NOW) == seconds
