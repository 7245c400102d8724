"""What is read of a dead letter, whatever is wrong with it."""

from __future__ import annotations

import json
from typing import Any

import amqp
import pytest

from clusterkit.runtime._builtin.calls import CALL
from clusterkit.runtime._config.x_death import DEATHS
from clusterkit.runtime.services.deadletter_notifier import Notice, channel_of

ERRBACK: dict[str, Any] = {
    "task": "on_error",
    "args": [],
    "kwargs": {},
    "options": {},
    "subtask_type": None,
    "immutable": False,
}
FOLLOWS = {"callbacks": None, "errbacks": [ERRBACK], "chain": None, "chord": None}


def letter(body: Any, reason: str = "rejected", **headers: Any) -> amqp.Message:
    death = {"queue": "cpu", "reason": reason, "count": 1}
    text = body if isinstance(body, bytes) else json.dumps(body).encode()
    return amqp.Message(text, application_headers={**headers, "x-death": [death]})


def read(message: amqp.Message) -> Notice:
    notice = Notice.of(message)
    assert notice
    return notice


@pytest.mark.parametrize(
    ("message", "args"),
    [
        (letter([[1], {}, FOLLOWS], id="a", task="t"), [1]),
        (letter({"id": "a", "task": "t", "args": [1], "kwargs": {}, "errbacks": [ERRBACK]}), [1]),
        (letter([[{"__type__": "date", "__value__": "x"}], {}, FOLLOWS], id="a", task="t"), None),
        (letter([["x" * 2**21], {}, FOLLOWS], id="a", task="t"), None),
    ],
    ids=["protocol 2", "protocol 1", "arguments that nobody can read", "two megabytes"],
)
def test_who_is_to_be_told_is_found(message: amqp.Message, args: Any) -> None:
    notice = read(message)
    assert (notice.request.id, notice.request.task, notice.queue, notice.times) == ("a", "t", "cpu", 1)
    assert notice.request.errbacks == [ERRBACK]
    assert notice.request.args == args


def test_what_is_wrong_is_left_out() -> None:
    notice = read(letter([[], {}, {**FOLLOWS, "errbacks": 5, "chord": "x"}], id="a", group=7, retries="x"))
    assert (notice.request.errbacks, notice.request.chord, notice.request.group) == (None, None, None)


def test_a_message_without_the_id_of_a_task_has_nobody_who_waits() -> None:
    for message in (letter(b"\xff"), letter([[], {}, FOLLOWS]), letter([[], {}, FOLLOWS], id=5)):
        assert Notice.of(message) is None


def test_what_expired_is_revoked_and_all_else_fails() -> None:
    assert read(letter([[], {}, {}], "expired", id="a")).state == "REVOKED"
    for reason in ("rejected", "delivery_limit", "maxlen", "something new"):
        notice = read(letter([[], {}, {}], reason, id="a"))
        assert notice.state == "FAILURE"
        assert "queue cpu" in str(notice.error(None))


def test_a_replayed_message_that_dies_again_died_twice() -> None:
    assert read(letter([[], {}, {}], "rejected", id="a", **{DEATHS: 1})).times == 2


def test_an_executor_is_told_where_it_listens() -> None:
    call = read(letter([["m:f", "[]", "celery-task-meta-x"], {}, {}], id="a", task=CALL))
    assert channel_of(call.request) == "celery-task-meta-x"
    assert channel_of(read(letter([["m:f", "[]", "x"], {}, {}], id="a", task="other")).request) is None
