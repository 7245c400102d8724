"""Validation of task messages before Celery sees them."""

from __future__ import annotations

from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import celery.worker.consumer
import pytest
from celery import Celery
from celery.concurrency import solo

from clusterkit.runtime.contract.headers import UNREADABLE
from clusterkit.runtime.worker.receive import validation
from clusterkit.runtime.worker.receive.validation import MalformedTaskError, check
from tests.support.fakes.workernode import Node
from tests.support.inputs import foreign_messages

HEADERS = {"task": "shop.ping", "id": "1"}
EMBED = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}
SIGNATURE: dict[str, Any] = {
    "task": "shop.ping",
    "args": [],
    "kwargs": {},
    "options": {},
    "subtask_type": None,
    "immutable": False,
}
GROUP = {**SIGNATURE, "task": "celery.group", "subtask_type": "group"}


def message(payload: Any, **headers: Any) -> Any:
    return SimpleNamespace(headers=headers, payload=payload)


@pytest.mark.parametrize(
    "good",
    [
        message([[], {}, {}], **HEADERS),
        message(([1], {"a": 1}, None), **HEADERS),
        message([[], {}, EMBED], **HEADERS, timelimit=[None, None], retries=0, eta=None),
        message([[], {}, {**EMBED, "chord": SIGNATURE, "chain": [SIGNATURE]}], **HEADERS),
        message([[], {}, {**EMBED, "callbacks": [{**GROUP, "kwargs": {"tasks": [SIGNATURE]}}]}], **HEADERS),
        message([[], {}, {}], **HEADERS, retries=None, replaced_task_nesting=None, stamps=None),
        message([[], {}, {}], **HEADERS, timelimit=(0.5, 3600), retries=3, group_index=7),
        message([[], {}, {}], **HEADERS, eta="2026-11-30T10:00:00+00:00", expires="2026-12-01T10:00:00"),
        message([[], {}, {}], **HEADERS, eta=datetime(2026, 1, 1, tzinfo=UTC), ignore_result=True),
        message([[], {}, {}], **HEADERS, stamped_headers=["on"], stamps={"on": ["a", 1]}),
        message([[], {}, {}], **HEADERS, tenant={"any": b"thing"}, update=True, clear="an app's own"),
        message([[], {}, {}], **HEADERS, retries=1.0, expires="9999-12-31T23:59:59+00:00"),
        message({"args": [], "kwargs": {}}, **HEADERS),
        message({"task": "shop.ping", "id": "1", "args": [1], "kwargs": {}, "utc": True, "taskset": None}),
        message({"task": "shop.ping", "id": "1"}),
        message({"names": "no task: Celery rejects it"}),
        message(b"neither does this"),
    ],
)
def test_accepts_messages_that_celery_can_run(good: Any) -> None:
    check(good)


#: Field -> values that validation rejects.
WRONG: dict[str, list[Any]] = {
    "task": [5, "", None, "\ud800"],
    "id": [None, "", 5, b"\xff", "i" * 256],
    "timelimit": [[True, None]],
    "retries": ["one", -1, 1.5, True, [1], 2**63],
    "replaced_task_nesting": ["one", -1],
    "group_index": ["one", -1, 0.5],
    "eta": ["soon", True, "0001-06-01T00:00:00+00:00", "9999-06-01T00:00:00+00:00", b"soon"],
    "expires": ["soon", 60],
    "root_id": [b"\xff"],
    "shadow": ["\udc00"],
    "compression": [5],
    "stamped_headers": ["on", [5], {"on": 1}],
    "stamps": ["on"],
    "headers": ["x"],
    "x-delivery-count": ["1", -1],
    "x-acquired-count": ["1", -1],
    "clusterkit-turn": ["soon", -1, True],
    "clusterkit-waiting-since": ["now", -1],
    "clusterkit-deliveries": ["1", -1],
    "clusterkit-sent": ["now", -1, float("nan")],
    "clusterkit-first-sent": ["now", -1],
    "clusterkit-origin": ["now", -1],
    "clusterkit-release": [5],
    "clusterkit-entry": [5],
    "clusterkit-parameters": [5],
    "clusterkit-deferred": ["1", -1],
    "clusterkit-properties": [{"user": 1}, "[1]", "{", '{"a": {"__type__": "uuid", "__value__": 1}}'],
    "callbacks": ["x", [5], [{}], [{"task": 5}], [{"task": ""}], [{**SIGNATURE, "args": 5}]],
    "errbacks": [5, [[SIGNATURE]], [{**SIGNATURE, "options": []}]],
    "chain": [
        5,
        [{**SIGNATURE, "subtask_type": "ring"}],
        [{**GROUP, "kwargs": {"tasks": [{**GROUP, "task": 5}]}}],
    ],
    "chord": [5, {**SIGNATURE, "kwargs": [1]}],
    "get": ["hidden"],
    "as_execution_options": [None],
}


@pytest.mark.parametrize(("field", "value"), [(name, case) for name, all_ in WRONG.items() for case in all_])
def test_rejects_an_invalid_field_by_name_in_headers_and_body(field: str, value: Any) -> None:
    with pytest.raises(MalformedTaskError, match=rf"^header {field} "):
        check(message([[], {}, {}], **{**HEADERS, field: value}))
    with pytest.raises(MalformedTaskError, match=rf"^in the body, {field} "):
        check(message({**HEADERS, field: value}))
    with pytest.raises(MalformedTaskError, match=rf"^in the third part of the body, {field} "):
        check(message([[], {}, {**EMBED, field: value}], **HEADERS))


def test_normalizes_valid_fields_for_celery() -> None:
    never = "9999-12-31T23:59:59.999999"
    good = message([[], {}, {}], **HEADERS, retries=1.0, group_index=0.0, expires=never)
    check(good)
    assert (good.headers["retries"], good.headers["group_index"], good.headers["expires"]) == (1, 0, None)
    assert isinstance(good.headers["retries"], int)


#: Field -> a harmless value of the wrong type, and what Celery gets instead.
CONVERTED: dict[str, tuple[Any, Any]] = {
    **dict.fromkeys(("parent_id", "group", "taskset", "meth", "origin"), (5, "5")),
    "lang": (b"cs", "cs"),
    "argsrepr": ([1], "[1]"),
    "kwargsrepr": ({}, None),
    "retries": ("2", 2),
    "utc": (1, True),
    "ignore_result": (0, False),
    "timelimit": ([], None),
}


@pytest.mark.parametrize("field", CONVERTED)
def test_a_harmless_value_of_the_wrong_type_is_converted(field: str) -> None:
    sent, expected = CONVERTED[field]
    second, first = message([[], {}, {}], **HEADERS, **{field: sent}), message({**HEADERS, field: sent})
    check(second)
    check(first)
    assert repr(second.headers.get(field)) == repr(first.payload.get(field)) == repr(expected)


@pytest.mark.parametrize("shape", foreign_messages.SHAPES)
def test_a_message_of_another_languages_client_runs_on_stock_celery_and_passes(shape: str) -> None:
    app = Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False)

    @app.task(name="echo", shared=False)
    def echo(value: int) -> int:
        return value

    task_id, sent = foreign_messages.message(shape, "echo")
    node = Node(app, solo.TaskPool, celery.worker.consumer.Consumer)
    with node.activated():
        node.receive(sent)
        node.hub.fire_timers()  # for an ETA
        assert app.AsyncResult(task_id).result == 1
        check(node.message(sent))


def test_every_validated_field_has_invalid_test_values() -> None:
    assert validation.FIELDS.keys() <= {*WRONG, *CONVERTED}


@pytest.mark.parametrize("name", sorted(validation.SET_BY_WORKER))
def test_the_body_cannot_override_fields_that_the_worker_sets(name: str) -> None:
    with pytest.raises(MalformedTaskError, match=f"{name} must not be present"):
        check(message([[], {}, {**EMBED, name: "x"}], **HEADERS))


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (message(b"xx", **HEADERS), "not bytes"),
        (message("text", **HEADERS), "not text"),
        (message(5, **HEADERS), "not a number"),
        (message(None, **HEADERS), "not null"),
        (message([[], {}], **HEADERS), "args, kwargs, embed"),
        (message([{"a": 1}, {}, {}], **HEADERS), "args must be a list"),
        (message([[], [], {}], **HEADERS), "kwargs must be an object"),
        (message([[], {5: 1}, {}], **HEADERS), "names are text"),
        (message([[], {}, "embed"], **HEADERS), "embed must be an object"),
        (message([[], {}, {}], task="shop.ping"), "id is missing"),
        (message({"task": "shop.ping"}), "id is missing"),
        (message({"kwargs": {}}, **HEADERS), "body has no 'args' key"),
        (message({"args": None}, **HEADERS), "args must be a list"),
        (message({"args": [], "kwargs": []}, **HEADERS), "kwargs must be an object"),
        (message({**HEADERS, "args": {"a": 1}}), "args must be a list"),
        (SimpleNamespace(headers={**HEADERS, b"\xff": 1}, payload=[[], {}, {}]), "names must be text"),
        (message(None, **{UNREADABLE: "OverflowError: year"}), "cannot be read: OverflowError: year"),
    ],
)
def test_rejects_a_malformed_message_with_the_reason(bad: Any, reason: str) -> None:
    with pytest.raises(MalformedTaskError, match=reason):
        check(bad)


def test_rejects_a_signature_that_is_nested_too_deeply() -> None:
    nested: dict[str, Any] = SIGNATURE
    for _ in range(2 * validation.MAX_DEPTH):
        nested = {**GROUP, "kwargs": {"tasks": [nested]}}
    with pytest.raises(MalformedTaskError, match="nested more than"):
        check(message([[], {}, {**EMBED, "callbacks": [nested]}], **HEADERS))
