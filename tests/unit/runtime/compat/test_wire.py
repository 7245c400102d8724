"""Decoding of message properties and headers, including invalid ones."""

from __future__ import annotations

import amqp
from amqp import serialization

from clusterkit.runtime.compat.amqp import wire


def read(frame: bytes) -> dict[str, object]:
    found: dict[str, object] = serialization.PROPERTY_CLASSES[amqp.spec.Basic.CLASS_ID](frame, 0)[0]
    return found


def test_invalid_utf8_is_escaped_and_other_properties_are_kept() -> None:
    wire.patch_property_decoding()
    wire.patch_property_decoding()
    kept = {"content_type": "text/plain", "application_headers": {"task": "shop.ping", "n": 1}}
    sent = amqp.Message(b"", correlation_id="IDID", **kept)._serialize_properties()
    assert read(sent) == {**kept, "correlation_id": "IDID"}
    assert read(sent.replace(b"IDID", b"\xff\xfeID")) == {**kept, "correlation_id": "\\xff\\xfeID"}
