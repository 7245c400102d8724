"""No dead letter, however malformed, stops a listing, a replay or a drop."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import amqp
import pytest
from hypothesis import HealthCheck, given, settings

from clusterkit.ops.cli.tasks import failed
from clusterkit.ops.queues import files
from clusterkit.runtime.contract.headers import DEATHS, FAILURE, PRIORITY
from clusterkit.runtime.monitor.queues.dead_message import DEAD, DeadLetter, Selection
from clusterkit.runtime.monitor.queues.failure_groups import Groups
from clusterkit.runtime.monitor.queues.messages import Message
from clusterkit.runtime.monitor.queues.replay import Destination, Replayed, Results
from tests.support.inputs import malformed_messages
from tests.unit.ops.queues.test_dead_letters import FILE, dead_letter

pytestmark = pytest.mark.component


def nested(levels: int) -> Any:
    value: Any = []
    for _ in range(levels):
        value = [value]
    return value


def with_headers(headers: dict[str, Any]) -> Message:
    return dead_letter(1, **headers)


def with_body(body: Any, **headers: Any) -> Message:
    return replace(dead_letter(1, **headers), body=json.dumps(body).encode())


def with_chain(*chain: Any) -> Message:
    return with_body([[], {}, {"chain": chain}])


def protocol_1(**fields: Any) -> Message:
    return replace(with_body({"task": "shop.ping", **fields}), headers={})


REPLAYED = {
    "options as a string": with_chain({"options": "x"}),
    "options as a list": with_chain({"options": [1]}, 7, None),
    "a chord's kwargs as a string": with_chain({"subtask_type": "chord", "kwargs": "x"}),
    "a surrogate in a follower's id": with_chain({"options": {"task_id": "\ud800"}}),
    "a surrogate in the id": protocol_1(id="\ud800"),
    "a deeply nested id": protocol_1(id=nested(600)),
    "deeply nested arguments": with_body([nested(600), {}, {}], argsrepr="[]"),
    "control characters in a header's name": with_headers({"\x1b[2J": 1}),
    "unknown compression": dead_letter(1, compression=["x"]),
    "a forged failure": replace(
        dead_letter(1), headers={FAILURE: {"time": 1, "kind": b"\xff", "queue": [1]}}
    ),
    "a forged death": with_headers({"x-death": [1, {"count": "x", "time": Decimal(1), "queue": {}}]}),
}
SKIPPED = {
    "a deeply nested header": dead_letter(1, own=nested(600)),
    "a priority above 255": with_headers({PRIORITY: 256}),
    "a count that overflows": with_headers({DEATHS: 2**63 - 1}),
    "headers that fill a frame": dead_letter(1, own="x" * 131_000),
    "an escaped property that is too long": replace(dead_letter(1), properties={"type": "\\xff" * 100}),
}


@contextlib.contextmanager
def results() -> Iterator[Results]:
    """Yield `Results` with a store that is empty, and encodes the keys as redis-py does."""
    file: Any = FILE
    with Results(file, pytest.fail) as found, contextlib.ExitStack() as stack:
        encode = found._store.get_encoder().encode

        def execute(pipe: Any) -> list[None]:
            return [None for words, _ in pipe.command_stack if list(map(encode, words))]

        found._store.execute_command = lambda *words, **_: [] if list(map(encode, words)) else 0  # type: ignore[method-assign]
        stack.enter_context(mock.patch.object(type(found._store.pipeline()), "execute", execute))
        yield found


def handle(message: Message) -> bool:
    """Display, save and replay ``message`` as the commands and the page do. Return whether it was sent."""
    dead = DeadLetter.of(message)
    Groups().add(dead)
    assert Selection().matches(dead)
    row, whole = dead.to_json(redact=False), dead.to_json(redact=False, whole=True)
    json.dumps(whole)
    failed._print_table(list(row), [row], DEAD)
    failed._show(whole)
    assert not Selection(search="no-such-word").matches(dead)
    with tempfile.TemporaryDirectory() as folder, files.Writer(Path(folder, "saved"), "unit", "dead") as file:
        file.add(dead.message)
    if (destination := Destination((), (), "cpu", force=True)).skip_reason(dead):
        return False
    sent: list[amqp.Message] = []

    def move_all(moves: list[Any], _: str) -> None:
        ((copy, remove),) = moves
        sent.append(copy.to_publish())
        remove()

    broker: Any = SimpleNamespace(move_all=move_all, remove=id)
    with results() as store:
        store.replay([dead], destination, broker, broker, Replayed(), lambda *_: None)
    return bool(sent[0]._serialize_properties())


@pytest.mark.parametrize("shape", [*REPLAYED, *SKIPPED])
def test_a_malformed_dead_letter_is_shown_and_replayed_or_skipped(
    shape: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert handle((REPLAYED | SKIPPED)[shape]) == (shape in REPLAYED)
    assert "\x1b[2J" not in capsys.readouterr().out


@settings(max_examples=60, deadline=None, derandomize=True, suppress_health_check=[*HealthCheck])
@given(malformed_messages.messages("shop.ping"))
def test_a_fuzzed_dead_letter_is_shown_and_replayed(fuzzed: malformed_messages.Fuzzed) -> None:
    properties = {"content_type": fuzzed.content_type, "content_encoding": fuzzed.content_encoding}
    assert handle(Message(fuzzed.body, properties, fuzzed.headers))
