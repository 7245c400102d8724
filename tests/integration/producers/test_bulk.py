"""`submit_many` against a real broker. `test_faults.py` has its tests of a killed broker and of an alarm."""

from __future__ import annotations

import contextlib
import functools
import json
import socket
import socketserver
import struct
import subprocess
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import amqp
import pytest
from celery import Celery, shared_task, signature

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.bulk import (
    Refused,
    SubmissionRefusedError,
    arguments,
    submit_many,
)
from clusterkit.runtime.contract.cluster_file import MAX_MESSAGE_SIZE
from clusterkit.runtime.contract.headers import SENT
from clusterkit.runtime.core.config import capabilities
from clusterkit.runtime.core.publish import priorities
from clusterkit.runtime.errors import MessageTooLargeError, PublishTimeoutError
from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT, LocalCluster, eventually

pytestmark = [pytest.mark.live_services("worker-default"), pytest.mark.gate]
QUEUE = "io"
ECHO = "tasks.probes.echo"
#: The class and method ids at the start of an AMQP basic.publish frame.
PUBLISH = struct.pack(">HH", 60, 40)


@pytest.fixture
def operator(cluster: LocalCluster) -> Celery:
    """An app with the operator's permissions, which may also publish with unroutable keys."""
    return operator_app(cluster.model)


@pytest.fixture
def parked(cluster: LocalCluster, operator: Celery) -> Callable[[int], list[Any]]:
    """A function that takes messages from the queue, which has no consumer and starts empty."""
    with operator.connection_for_write() as connection:
        connection.default_channel.queue_purge(QUEUE)
    return functools.partial(cluster.take, QUEUE)


OPTIONS: dict[str, dict[str, Any]] = {
    "none": {},
    "priority and time limits": {"priority": 4, "time_limit": 30, "soft_time_limit": 20},
    "a result nobody wants": {"ignore_result": True, "shadow": "other name"},
    "links": {"link": [signature(ECHO, args=(1,), queue=QUEUE)], "link_error": signature(ECHO)},
    "a chord": {"chord": signature(ECHO, immutable=True), "group_id": "g", "headers": {"tenant": "a"}},
    "an expiry": {"expires": 600},
    "compression": {"compression": "zlib", "argsrepr": "(hidden)"},
    "a delay": {"countdown": 2},
    "a time": {"eta": datetime.now(UTC) + timedelta(seconds=2)},
}


@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
def test_messages_equal_those_of_apply_async(
    options: dict[str, Any], app: Celery, parked: Callable[[int], list[Any]]
) -> None:
    items: list[tuple[Any, dict[str, Any]]] = [
        ((1,), {}),
        (("text \u20ac",), {}),
        ((), {"value": [1, {"a": None}]}),
    ]
    started = time.monotonic()
    expected = [app.send_task(ECHO, args, kwargs, queue=QUEUE, **options).id for args, kwargs in items]
    submission = submit_many(
        ECHO, [arguments(*args, **kwargs) for args, kwargs in items], app=app, queue=QUEUE, **options
    )
    took = time.monotonic() - started
    by_id = {message.headers["id"]: message for message in parked(2 * len(items))}
    for number, task_id in enumerate(expected):
        own = submission.id(number)
        assert fields(by_id[own], own) == fields(by_id[task_id], task_id)
        assert times(by_id[own]) == pytest.approx(times(by_id[task_id]), rel=0, abs=took + 1)


def test_submits_a_shared_task(app: Celery, parked: Callable[[int], list[Any]]) -> None:
    @shared_task(name="test_bulk.shared", queue=QUEUE)
    def shared(number: int) -> None:
        """Do nothing."""

    assert submit_many(shared, range(3), app=app).confirmed == 3
    assert [message.headers["argsrepr"] for message in parked(3)] == ["(0,)", "(1,)", "(2,)"]


def times(message: Any) -> dict[str, float]:
    """Return the message fields that depend on the time of sending, in seconds."""
    headers = {name: message.headers[name] for name in ("eta", "expires")}
    found = {name: datetime.fromisoformat(at).timestamp() for name, at in headers.items() if at}
    found["sent"] = message.headers[SENT]
    if "expiration" in message.properties:
        found["expiration"] = int(message.properties["expiration"]) / 1_000
    return found


def fields(message: Any, task_id: str) -> dict[str, Any]:
    """Return a message's content with its id and times masked, and without the broker's headers."""
    headers = {name: value for name, value in message.headers.items() if not name.startswith("x-")}
    headers |= {name: bool(headers[name]) for name in ("eta", "expires", SENT)}
    properties = {**message.properties, "application_headers": headers}
    if "expiration" in properties:
        properties["expiration"] = True
    where = {name: message.delivery_info[name] for name in ("exchange", "routing_key")}
    text: dict[str, Any] = json.loads(
        json.dumps({"properties": properties, "where": where}, default=str).replace(task_id, "ID")
    )
    return {**text, "body": message.body}


def test_headers_beyond_a_frame_are_refused(app: Celery, parked: Callable[[int], list[Any]]) -> None:
    with pytest.raises(MessageTooLargeError, match=r"headers have 140,\d+ bytes; the limit is 131,052"):
        app.send_task(ECHO, queue=QUEUE, headers={"note": "x" * 140_000})
    app.send_task(ECHO, queue=QUEUE, headers={"note": "x" * 130_000})
    assert len(parked(1)) == 1


def test_client_and_broker_have_the_same_message_size_limit(
    app: Celery, operator: Celery, parked: Callable[[int], list[Any]]
) -> None:
    too_large = "x" * MAX_MESSAGE_SIZE
    for send in (app.send_task, lambda name, args, **more: submit_many(name, args, app=app, **more)):
        with pytest.raises(
            MessageTooLargeError, match=rf"{ECHO} has 16,777,\d+ bytes; the limit is 16,777,216"
        ):
            send(ECHO, [too_large], queue=QUEUE)
    with operator.connection_for_write() as connection:
        connection.default_channel.basic_publish(amqp.Message(too_large), "", QUEUE)
        with pytest.raises(amqp.PreconditionFailed, match="larger than configured max size 16777216"):
            connection.default_channel.basic_publish(amqp.Message(too_large + "x"), "", QUEUE)
    assert len(parked(1)) == 1


#: Number of broker priority levels -> valid delivery orders. With two levels, every third delivery has the
#: lower priority, and the queue's earlier deliveries determine which of the first three that is.
ORDERS = {
    0: [[0, 1, 2, 3, 4]],
    2: [[3, 4, 0, 1, 2], [3, 0, 4, 1, 2], [0, 3, 4, 1, 2]],
    32: [[4, 3, 0, 2, 1]],
}


def test_priority_is_applied_or_ignored_with_a_warning(
    app: Celery, parked: Callable[[int], list[Any]]
) -> None:
    with app.connection_for_write() as connection:
        connection.connect()
        levels = capabilities.of(connection.connection.server_properties["version"]).priorities
    for submit in (
        lambda *args, **more: app.send_task(ECHO, args, queue=QUEUE, **more),
        lambda *args, **more: submit_many(ECHO, args, app=app, queue=QUEUE, **more),
    ):
        priorities._warn.cache_clear()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            submit(0)
            submit(1, priority=1)
            submit(2)  # no priority counts as 4
            submit(3, priority=5)
            submit(4, priority=9)
        ignored = [
            str(warning.message)
            for warning in caught
            if "the priority of a task is ignored" in str(warning.message)
        ]
        assert len(ignored) == (0 if levels else 1), "once for all"
        order = [json.loads(message.body)[0][0] for message in parked(5)]
        assert order in ORDERS[levels]


def test_reports_progress_and_returns_results_in_order(app: Celery) -> None:
    progress: list[tuple[int, int]] = []
    submission = submit_many(
        ECHO, range(50), app=app, queue="default", on_progress=lambda *counts: progress.append(counts)
    )
    assert (len(submission), submission.confirmed, submission.refused) == (50, 50, 0)
    assert progress[-1] == (50, 50)
    assert [result.get(timeout=WAIT_TIMEOUT) for result in submission] == list(range(50))


#: Publishes from eight threads, forks, and publishes again from both processes.
FORK = """
import os
from concurrent.futures import ThreadPoolExecutor
from clusterkit.runtime import client

app = client.connect()

def publish(numbers):
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: app.send_task("tasks.probes.echo", [number], queue="io"), numbers))

publish(range(100))
child = os.fork()
publish(range(100, 200) if child else range(200, 300))
if child:
    assert os.waitpid(child, 0)[1] == 0
os._exit(0)
"""


def test_forked_process_opens_its_own_connections(
    cluster: LocalCluster, parked: Callable[[int], list[Any]]
) -> None:
    environment = {**ENVIRONMENT, "CLUSTERKIT_CONFIG": str(cluster.model.state_dir / "client.json")}
    subprocess.run([BIN / "python", "-c", FORK], env=environment, check=True, timeout=WAIT_TIMEOUT)
    numbers = [json.loads(message.body)[0][0] for message in parked(300)]
    assert sorted(numbers) == list(range(300))


def test_skips_an_unreachable_broker_in_the_url_list(
    operator: Celery, parked: Callable[[int], list[Any]]
) -> None:
    operator.conf.broker_url = f"amqp://127.0.0.1:1//;{operator.conf.broker_url}"
    submission = submit_many(ECHO, range(100), app=operator, queue=QUEUE, timeout=WAIT_TIMEOUT)
    assert submission.confirmed == len(parked(100)) == 100


class Relay(socketserver.ThreadingTCPServer):
    """A TCP proxy that simulates a partitioned broker node: it accepts publishes but confirms none."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), RelayHandler)
        self.broker = ("127.0.0.1", port)
        self.is_cut_off = False
        threading.Thread(target=self.serve_forever, daemon=True).start()


class RelayHandler(socketserver.BaseRequestHandler):
    """One publisher's connection through a ``Relay``."""

    server: Relay

    def handle(self) -> None:
        with socket.create_connection(self.server.broker) as broker:
            threading.Thread(target=self._back, args=(broker,), daemon=True).start()
            dropping = False
            while piece := self.request.recv(65_536):
                dropping = dropping or (self.server.is_cut_off and PUBLISH in piece)
                if not dropping:
                    broker.sendall(piece)

    def _back(self, broker: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while piece := broker.recv(65_536):
                self.request.sendall(piece)


@pytest.fixture
def relay(cluster: LocalCluster) -> Iterator[Relay]:
    """A proxy that acts as a second broker node."""
    with Relay(cluster.model.ports.amqp) as relay:
        yield relay
        relay.shutdown()


@pytest.fixture
def publisher(cluster: LocalCluster, relay: Relay) -> Celery:
    """An app that connects to the proxy first and fails over to the real broker."""
    app = operator_app(cluster.model)
    url = app.conf.broker_url
    first = url.replace(f":{cluster.model.ports.amqp}", f":{relay.server_address[1]}")
    assert first != url
    app.conf.broker_url = f"{first};{url}"
    return app


def test_fails_over_from_a_partitioned_broker_node(
    relay: Relay, publisher: Celery, parked: Callable[[int], list[Any]]
) -> None:
    def numbers() -> Iterator[int]:
        yield from range(300)
        relay.is_cut_off = True
        yield from range(300, 600)

    submission = submit_many(ECHO, numbers(), app=publisher, queue=QUEUE, timeout=WAIT_TIMEOUT, window=100)
    assert submission.confirmed == 600
    found = {message.headers["id"] for message in parked(600)}
    assert found == {submission.id(number) for number in range(600)}


def test_next_publish_uses_another_node_after_a_confirm_timeout(
    relay: Relay, publisher: Celery, parked: Callable[[int], list[Any]]
) -> None:
    publisher.send_task(ECHO, [0], queue=QUEUE, timeout=WAIT_TIMEOUT)
    relay.is_cut_off = True
    with pytest.raises(PublishTimeoutError, match="did not confirm"):
        publisher.send_task(ECHO, [1], queue=QUEUE, timeout=3)
    publisher.send_task(ECHO, [2], queue=QUEUE, timeout=60)
    assert [json.loads(message.body)[0] for message in parked(2)] == [[0], [2]]


def test_reports_each_unroutable_task(operator: Celery, parked: Callable[[int], list[Any]]) -> None:
    operator.conf.task_routes = [
        lambda _name, args, *_, **__: {
            "exchange": "celery",
            "exchange_type": "topic",
            "routing_key": "nowhere" if args[0] % 10 == 3 else QUEUE,
        }
    ]
    operator.amqp.__dict__.pop("router", None)
    refused: list[Refused] = []
    submission = submit_many(ECHO, range(100), app=operator, on_refused=refused.append)
    assert [call.number for call in refused] == list(range(3, 100, 10))
    assert all("nowhere" in call.reason and call.id == submission.id(call.number) for call in refused)
    assert (submission.confirmed, submission.refused) == (90, 10)
    assert len(parked(90)) == 90
    with pytest.raises(SubmissionRefusedError, match="nowhere") as refusal:
        submit_many(ECHO, range(1_000_000), app=operator, window=20)
    assert refusal.value.first.number == 3
    assert refusal.value.submission.sent < 100, "sending stopped at the refusal"


def test_retries_and_then_reports_messages_rejected_by_a_full_queue(
    cluster: LocalCluster, app: Celery, parked: Callable[[int], list[Any]]
) -> None:
    broker, definition = cluster.administrator(), {"max-length": 40, "overflow": "reject-publish"}
    policy = {"vhost": broker.vhost, "name": "full", "pattern": "^io$", "priority": 99}
    broker.add_definitions({"policies": [policy | {"definition": definition}]})
    eventually(lambda: broker.queues()[QUEUE].policy == "full", what="the queue has the limit", every=1)
    try:
        refused: list[Refused] = []
        started = time.monotonic()
        # Use a small window: the queue still accepts messages that are in flight when it fills up.
        submission = submit_many(
            ECHO, range(100), app=app, queue=QUEUE, window=20, timeout=8, on_refused=refused.append
        )
        assert time.monotonic() - started > 8
        assert refused
        assert {call.reason for call in refused} == {"the broker refused it (queue full, or not available)"}
        assert submission.confirmed + submission.refused == 100
        with pytest.raises(PublishTimeoutError, match=r"^the broker refused the message: the queue is full"):
            app.send_task(ECHO, [100], queue=QUEUE, retry=False)
        with pytest.raises(PublishTimeoutError):  # the time may end before the last attempt is refused
            app.send_task(ECHO, [100], queue=QUEUE, timeout=3)
        assert len(parked(submission.confirmed)) == submission.confirmed
    finally:
        broker.remove_policy("full")


MEMORY = """
import pathlib, sys
from clusterkit.runtime import client
from clusterkit.runtime.bulk import submit_many
app = client.connect(cluster=sys.argv[1])
peaks = []
def numbers():
    for n in range(100_000):
        if n in (10_000, 99_999):  # ru_maxrss would be that of pytest, which is larger
            peaks.append(pathlib.Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
        yield n
submission = submit_many("tasks.probes.echo", numbers(), app=app, queue="io", timeout=300, ignore_result=True)
assert submission.confirmed == 100_000
print(*peaks)
"""


@pytest.mark.long
def test_memory_use_does_not_grow_with_the_length_of_the_iterable(
    cluster: LocalCluster, parked: Callable[[int], list[Any]]
) -> None:
    done = subprocess.run(
        [BIN / "python", "-c", MEMORY, cluster.name],
        cwd=ROOT,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    early, late = map(int, done.stdout.split())
    assert late - early < 2_048, f"KiB: {early} after 10,000 tasks, {late} after 100,000"


def test_error_in_the_iterable_propagates_after_earlier_items_are_sent(
    app: Celery, parked: Callable[[int], list[Any]]
) -> None:
    def items() -> Iterator[Any]:
        yield from range(10)
        raise ValueError("no more")

    with pytest.raises(ValueError, match="no more"):
        submit_many(ECHO, items(), app=app, queue=QUEUE)
    assert len(parked(10)) == 10


def test_bulk_script_submits_tasks(cluster: LocalCluster) -> None:
    done = cluster.run_client("bulk.py", "--count", "30", "--queue", "default", "--wait")
    assert done.returncode == 0, done.stderr
    assert "30 confirmed" in done.stdout
