"""Decoding of message properties and headers, including invalid ones."""

from __future__ import annotations

import random
from collections.abc import Callable
from datetime import datetime
from decimal import Decimal
from typing import Any

import amqp
import pytest
from amqp import serialization
from amqp.serialization import loads

from clusterkit.runtime._compat.amqp import wire


def read(frame: bytes) -> dict[str, object]:
    found: dict[str, object] = serialization.PROPERTY_CLASSES[amqp.spec.Basic.CLASS_ID](frame, 0)[0]
    return found


def some_value(chance: random.Random, depth: int = 0) -> Any:
    """Return a random header value."""
    makers: list[Callable[[], Any]] = [
        lambda: None,
        lambda: "".join(chance.choices("aZ9-é\u20ac\U0001f600", k=chance.randrange(50))),
        lambda: chance.randbytes(5),
        lambda: chance.randrange(-(2**40), 2**40),
        chance.random,
        lambda: chance.random() < 0.5,
        lambda: datetime(2026, 12, chance.randrange(1, 31)),  # noqa: DTZ001 - AMQP knows no zones
        lambda: Decimal(chance.randrange(100)) / 10,
        lambda: [some_value(chance, depth + 1) for _ in range(chance.randrange(3))],
        lambda: some_headers(chance, depth + 1),
    ]
    return chance.choice(makers[: len(makers) - 2 * (depth > 2)])()


def some_headers(chance: random.Random, depth: int = 0) -> dict[str, Any]:
    """Return random headers."""
    return {f"é{number}": some_value(chance, depth) for number in range(chance.randrange(10))}


def outcome(read: Callable[[bytes, int], Any], frame: bytes) -> Any:
    """Return the result or error of ``read`` as text, so that NaNs compare equal."""
    try:
        return repr(read(frame, 0))
    except Exception as error:  # noqa: BLE001 - whatever it is, it has to be the same
        return type(error)


@pytest.mark.parametrize("seed", range(5))
def test_headers_decode_as_with_py_amqp(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use 200 random tables per seed, and corrupted or truncated copies of each."""
    chance = random.Random(seed)  # noqa: S311 - tried with the same each time
    sent = [
        amqp.Message(b"", application_headers=some_headers(chance), reply_to="r")._serialize_properties()
        for _ in range(200)
    ]
    for whole in sent[:]:
        broken = bytearray(whole)
        broken[chance.randrange(len(broken))] = chance.randrange(256)
        sent += [bytes(broken), whole[: chance.randrange(len(whole))]]
    monkeypatch.setattr(serialization, "loads", loads)
    own = [outcome(serialization.decode_properties_basic, frame) for frame in sent]
    wire.patch_property_decoding()
    assert [outcome(serialization.decode_properties_basic, frame) for frame in sent] == own


def test_invalid_utf8_is_escaped_and_other_properties_are_kept() -> None:
    wire.patch_property_decoding()
    wire.patch_property_decoding()
    kept = {"content_type": "text/plain", "application_headers": {"task": "shop.ping", "n": 1}}
    sent = amqp.Message(b"", correlation_id="IDID", **kept)._serialize_properties()
    assert read(sent) == {**kept, "correlation_id": "IDID"}
    assert read(sent.replace(b"IDID", b"\xff\xfeID")) == {**kept, "correlation_id": "\\xff\\xfeID"}
