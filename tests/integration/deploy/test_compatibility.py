"""A release is refused if a call that it breaks may be waiting, and a rollback only if one was seen."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from celery import chain

from clusterkit.ops.common.errors import ReleaseError
from clusterkit.ops.operations.release import compatibility
from clusterkit.ops.operations.release.compatibility import Interface
from clusterkit.ops.queues import transport, waiting
from clusterkit.ops.remote import replies
from clusterkit.runtime.contract.calls import Call
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.queues import DELAY_PREFIX
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.monitor.queues.messages import Message, Publisher
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import Workers
from tests.support.harness import PIDBOX, eventually

pytestmark = pytest.mark.alone
#: A delay in seconds that outlasts the tests, and its queue.
DELAY, DELAY_QUEUE = 2**15, f"{DELAY_PREFIX}15"


def app(schedule: Call | None = None, **parameters: str) -> Interface:
    entries = {"daily": schedule} if schedule else {}
    return Interface(tuple(parameters), {"parameters": parameters, "wrapped": [], "schedule": entries})


OLD, RENAMED = app(send="(to)"), app(send="(address)")
EXTENDED = app(send="(to, urgent=...)", audit="(result)")


def check(live: LiveCluster, old: Interface, new: Interface, *, is_back: bool = False) -> str:
    """Return the warnings, or the error after "refused"."""
    try:
        return "\n".join(compatibility.check(live.model, [old], new, accept=False, is_back=is_back))
    except ReleaseError as error:
        return f"refused: {error}\n{error.next_step}"


@pytest.fixture(autouse=True)
def _emptied(live: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(waiting, "STATS_DELAY", 0.5)  # the tests poll instead
    yield
    with transport.connected(live.model) as connection, connection.channel() as channel:
        for queue in (*live.model.queues, DELAY_QUEUE, FAILED, DEAD_LETTERS):
            channel.queue_purge(queue)


def wait_for(live: LiveCluster, text: str) -> None:
    eventually(lambda: text in check(live, OLD, RENAMED), what=f"the check says {text!r}", every=1)


def test_names_every_place_where_a_call_may_wait_and_uses_up_no_delivery(live: LiveCluster) -> None:
    live.producer().send_task("other", queue="io")
    live.producer().send_task("other", countdown=DELAY)
    wait_for(live, "1 message is delayed")
    refused = check(live, OLD, RENAMED)
    assert refused.startswith("refused: nothing was changed")
    for part in ("send(to) becomes (address): has no parameter to", "safe way: keep", "queue io holds 1 "):
        assert part in refused
    assert check(live, OLD, EXTENDED) == ""
    (accepted,) = compatibility.check(live.model, [OLD], RENAMED, accept=True)
    assert "send(to) becomes (address)" in accepted

    back = check(live, EXTENDED, OLD, is_back=True)
    assert not back.startswith("refused"), "the messages are for another task"
    for part in ("audit: the task is missing", "has no parameter urgent", "queue io holds 1 "):
        assert part in back
    for queue in ("io", DELAY_QUEUE):
        (message,) = live.take(queue, 1)
        assert not message.delivery_info["redelivered"]


def keep(live: LiveCluster, queue: str, task: str, body: list[Any]) -> None:
    with transport.connected(live.model) as connection:
        message = Message(json.dumps(body).encode(), {"content_type": "application/json"}, {"task": task})
        Publisher(connection, live.model).publish(message, queue)


def test_an_idle_cluster_takes_a_change_unless_a_kept_or_scheduled_call_breaks(live: LiveCluster) -> None:
    # The control queue of a node that a release has replaced collects commands for a day.
    retired, api = f"old@host{PIDBOX}", live.shared.api
    api.request(
        "PUT", f"queues/{live.name}/{retired}", {"durable": True, "arguments": {"x-queue-type": "quorum"}}
    )
    command = {"routing_key": retired, "payload": "{}", "payload_encoding": "string", "properties": {}}
    assert api.request("POST", f"exchanges/{live.name}/amq.default/publish", command)["routed"]
    keep(live, FAILED, "send", [["positional"], {}, {}])
    wait_for(live, "no such call is waiting")
    assert check(live, EXTENDED, OLD).startswith("refused"), "a task is missing"
    assert "entry 'daily' sends one" in check(live, app(Call("send", 0, ["to"]), send="(to)"), RENAMED)

    later = live.producer().signature("send", kwargs={"to": "ann"}, immutable=True)
    keep(live, DEAD_LETTERS, "other", [[], {}, {"chain": [later]}])
    wait_for(live, "1 call of send among the dead letters")
    keep(live, FAILED, "send", [[], {"to": "ann"}, {}])
    wait_for(live, "1 call of send among the failed tasks")


@pytest.mark.gate
def test_refuses_a_rollback_for_the_calls_that_a_worker_holds(live: LiveCluster, tmp_path: Path) -> None:
    producer = live.producer()
    with contextlib.closing(Workers(live, "io", tmp_path, "heldapp")) as workers:
        node = workers.launch("heldapp", "--concurrency", "1", "--prefetch-multiplier", "4")
        workers.wait_until_ready(node)
        running = producer.signature("send", ["ann"], {"urgent": True}, queue="io")
        chain(running, producer.signature("audit"), app=producer).delay()
        eventually((tmp_path / "runs").read_text, what="the first task runs")
        producer.send_task("send", ["ben"], queue="io")
        producer.send_task("send", ["cy"], {"urgent": True}, queue="io")
        eventually(lambda: node in replies.listeners(live.model), what="the broker lists the node")
        seen = "such calls are waiting:\n  1 call of audit in the worker nodes\n  1 call of send in the"
        eventually(lambda: seen in check(live, EXTENDED, OLD, is_back=True), what="both are seen", every=1)
        unrelated = app(send="(to, urgent=...)", audit="(result)", export="()")
        assert not check(live, unrelated, EXTENDED, is_back=True).startswith("refused")


def test_says_that_an_older_release_has_no_parameters_to_compare(live: LiveCluster) -> None:
    assert check(live, Interface(["send"]), RENAMED).startswith("the tasks' parameters were not compared")
    assert check(live, OLD, Interface(["send"]), is_back=True).startswith("the tasks' parameters were not")
    assert "send: the task is missing" in check(live, Interface(["send"]), app())


def test_a_broker_that_does_not_answer_stops_a_release_but_no_rollback(live: LiveCluster) -> None:
    path = live.model.operator_file
    original = path.read_text()
    path.write_text(original.replace(f":{live.model.ports.amqp}/", ":1/"))
    try:
        assert "such calls may be waiting:\n  cannot tell: " in check(live, OLD, RENAMED)
        back = check(live, EXTENDED, OLD, is_back=True)
    finally:
        path.write_text(original)
    assert "cannot tell: " in back
    assert not back.startswith("refused")
