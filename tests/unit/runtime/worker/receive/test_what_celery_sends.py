"""Messages from Celery and other clients pass validation, for both protocols and every canvas type."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import kombu
import pytest
from celery import Celery, chain, chord, group
from celery.canvas import StampingVisitor
from kombu.message import Message
from kombu.serialization import dumps

from clusterkit.runtime.worker.receive.validation import check

app = Celery("sends", broker="memory://", backend="cache+memory://", set_as_current=False)


@app.task(bind=True, name="unit.add", shared=False)
def add(task: Any, *args: Any) -> Any:
    return task, args


class Stamps(StampingVisitor):
    """Stamps each signature, as an app may."""

    def on_signature(self, sig: Any, **_: Any) -> dict[str, Any]:
        return {"tenant": "a", "number": 5, "stamped_headers": ["tenant", "number"]}


def options() -> None:
    add.apply_async(
        (1,),
        countdown=5,
        expires=60,
        priority=3,
        ignore_result=True,
        headers={"tenant": "a", "list": [1, {"two": None}]},
        shadow="shown",
        time_limit=5,
        soft_time_limit=2.5,
        link=add.s(5),
        link_error=[add.s(1), add.si(3)],
    )


def times() -> None:
    now = datetime.now(UTC)
    add.apply_async((1,), eta=now, expires=now.replace(tzinfo=None))


def stamped() -> None:
    whole = chord([add.s(1), chain(add.s(2), add.s(3))], add.s().on_error(add.s(9)))
    whole.stamp(Stamps())
    with pytest.warns(PendingDeprecationWarning, match="chord_header=False"):  # Celery's default
        whole.link_error(add.s(8))
    whole.apply_async()


def running(**request: Any) -> Any:
    """Run the task as a worker would."""
    add.push_request(
        id="i", task=add.name, args=(1,), kwargs={}, called_directly=False, root_id="i",
        delivery_info={"exchange": "", "routing_key": "x"}, timelimit=[None, 5], **request,
    )  # fmt: skip


def retried() -> None:
    running(retries=2, headers={"own": 1})
    with contextlib.suppress(Exception):
        add.retry(countdown=3)
    add.pop_request()


def replaced() -> None:
    running(retries=0, replaced_task_nesting=1)
    with contextlib.suppress(Exception):
        add.replace(add.s(5) | add.s(7))
    add.pop_request()


WAYS: dict[str, Callable[[], Any]] = {
    "a call": lambda: add.delay(1),
    "all options": options,
    "times": times,
    "a chain": lambda: chain(add.s(1), group(add.s(1), add.s(2)), add.s(3)).apply_async(),
    "a group": lambda: group(add.s(number) for number in range(3)).apply_async(),
    "chords in chords": lambda: chord(
        [chain(add.s(1), group(add.s(), add.s()))] * 2, chord([add.s(), add.s()], add.s())
    ).apply_async(),
    "chunks": lambda: add.chunks([(number,) for number in range(10)], 3).apply_async(),
    "starmap": lambda: add.starmap([(1,), (2,)]).apply_async(),
    "stamps": stamped,
    "a retry": retried,
    "a replacement": replaced,
    "a name": lambda: app.send_task("other.task", [1], {"a": 1}, task_id="abc"),
}


@pytest.mark.parametrize("protocol", [1, 2])
@pytest.mark.parametrize("way", WAYS)
def test_accepts_every_message_that_celery_sends(
    way: str, protocol: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[Message] = []

    def publish(_: Any, body: Any, *__: Any, headers: Any = None, serializer: Any = None, **___: Any) -> None:
        content_type, encoding, data = dumps(body, serializer=serializer)
        read = json.loads(json.dumps(headers or {}))  # as it arrives
        sent.append(
            Message(
                data,
                content_type=content_type,
                content_encoding=encoding,
                headers=read,
                accept={content_type},
            )
        )

    monkeypatch.setattr(kombu.Producer, "publish", publish)
    monkeypatch.setitem(app.conf, "task_protocol", protocol)
    app.__dict__.pop("amqp", None)  # it caches the protocol version
    WAYS[way]()
    assert sent
    for message in sent:
        check(message)


@pytest.mark.parametrize(
    ("headers", "body"),
    [
        (
            {"lang": "js", "task": "t", "id": "1"},
            [[1], {}, {"callbacks": None, "errbacks": None, "chain": None}],
        ),
        ({"lang": "rust", "task": "t", "id": "1", "retries": None, "timelimit": [None, None]}, [[1], {}, {}]),
        ({}, {"task": "t", "id": "1", "args": [1], "kwargs": {}}),
        ({}, {"task": "t", "id": "1", "args": [1], "kwargs": {}, "retries": 0, "eta": None, "expires": None}),
    ],
)
def test_accepts_messages_from_other_clients(headers: dict[str, Any], body: Any) -> None:
    check(
        Message(
            json.dumps(body).encode(),
            content_type="application/json",
            content_encoding="utf-8",
            headers=headers,
            accept={"application/json"},
        )
    )
