"""Decoding of message properties and headers, including invalid ones."""

from __future__ import annotations

import amqp
from amqp import serialization
from hypothesis import given, settings
from hypothesis import strategies as st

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


TEXTS = st.text(max_size=8)
VALUES = st.recursive(
    st.one_of(
        *(st.none(), st.booleans(), st.integers(-(2**40), 2**40), st.floats(), TEXTS, st.binary(max_size=4)),
        *(st.just([None, None]), st.just({})),
    ),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=4,
)
BY_KIND = {
    "s": TEXTS,
    "o": st.integers(0, 255),
    "L": st.integers(0, 2**40),
    "F": st.dictionaries(TEXTS, VALUES),
}


@settings(max_examples=100, deadline=None)
@given(st.fixed_dictionaries({}, optional={name: BY_KIND[kind] for name, kind in amqp.Message.PROPERTIES}))
def test_decodes_the_same_properties_as_py_amqp(sent: dict[str, object]) -> None:
    frame = b"start" + amqp.Message(b"", **sent)._serialize_properties()
    expected = serialization.decode_properties_basic(frame, 5)
    try:
        decoded = wire.decode_usual(frame, 5)
    except UnicodeDecodeError:  # a header's value is not text, which `wire` leaves to py-amqp
        assert any(type(value) is bytes for value in expected[0]["application_headers"].values())
        decoded = wire._properties(frame, 5)
    assert repr(decoded) == repr(expected)  # unlike `==`, this tells 1 from True, and accepts NaN
