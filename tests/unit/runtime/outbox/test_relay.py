"""The relay's lease, and the order in which it sends messages."""

from __future__ import annotations

from sqlalchemy import Engine

from clusterkit.runtime.outbox.relay import Lease, Row, _one_of_each_key


def test_one_relay_holds_the_lease_until_it_is_released_or_expires(engine: Engine) -> None:
    first, second, third = (Lease(engine) for _ in range(3))
    assert not first.hold()  # adds the row
    assert first.hold()
    assert not second.hold()
    first.release()
    assert second.hold()
    assert not third.hold()
    third._seen_at -= 60  # the second relay has not renewed for a minute
    assert third.hold()
    second._seen_at -= 60
    assert not second.hold()
    assert third.hold()


def test_messages_with_the_same_key_and_queue_are_sent_in_sequence() -> None:
    places = [
        ("a", "cpu"),
        (None, "cpu"),
        ("a", "cpu"),
        ("a", "io"),
        (None, "cpu"),
        ("b", "cpu"),
        ("a", "cpu"),
    ]
    rows = [
        Row(number, str(number), "task", key, "celery", queue, 0, b"", b"", 0.0)
        for number, (key, queue) in enumerate(places)
    ]
    groups = [[row.id for row in group] for group in _one_of_each_key(rows)]
    assert groups == [[0, 1, 3, 4, 5], [2], [6]]
