"""The client of RabbitMQ's HTTP API, against slow and isolated servers."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from clusterkit.ops.remote import management
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor.rabbitmq_api import HttpApi


class Slow(BaseHTTPRequestHandler):
    """Replies to a POST after the request timeout, and never to a GET."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        time.sleep(0.5)
        self.send_response(204)
        self.end_headers()

    def do_GET(self) -> None:
        self.rfile.read()  # until the client gives up

    def log_message(self, *_: object) -> None:
        pass


class Members(BaseHTTPRequestHandler):
    """Lists one running node."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'[{"name": "rabbit@h2", "running": true}]')

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> Iterator[management.Broker]:
    monkeypatch.setattr(management, "_TIMEOUT", 0.1)
    with HTTPServer(("127.0.0.1", 0), Slow) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield management.Broker([f"http://127.0.0.1:{server.server_port}"], "guest", "guest")
        server.shutdown()


def test_importing_definitions_has_a_longer_timeout(broker: management.Broker) -> None:
    broker.add_definitions({"queues": []})
    with pytest.raises(ClusterUnreachableError, match="does not answer"):
        broker.version()


def test_delayed_redelivery_counts_as_ready() -> None:
    counted = {"messages": 5, "messages_ready": 1, "messages_unacknowledged": 1, "messages_delayed": 2}
    queue = management.Queue.from_api({"name": "cpu", **counted})
    assert (queue.ready, queue.unacknowledged, queue.held) == (3, 1, 1)


def test_prefers_the_view_of_the_majority_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    """On RabbitMQ 4.3 an isolated node keeps replying."""
    views = {"http://cut-off": {"a"}, "http://well": {"b", "c"}}

    def request(api: HttpApi, *_: Any) -> list[dict[str, Any]]:
        return [{"name": name, "running": name in views[api.url]} for name in "abc"]

    monkeypatch.setattr(HttpApi, "request", request)
    broker = management.Broker([*views], "monitor", "")
    assert [node.name for node in broker.nodes() if not node.running] == ["a"]
    assert broker._nodes[0].url == "http://well"
    views["http://well"] = {"b"}  # now each is alone
    assert len(broker.nodes()) == 3


def test_hung_node_does_not_delay_the_node_list() -> None:
    released = threading.Event()

    class Hangs(Members):
        def do_GET(self) -> None:
            released.wait()

    with HTTPServer(("127.0.0.1", 0), Hangs) as hangs, HTTPServer(("127.0.0.1", 0), Members) as well:
        for server in (hangs, well):
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        urls = [f"http://127.0.0.1:{server.server_port}" for server in (hangs, well)]
        broker = management.Broker(urls, "monitor", "")
        with broker.within(60):
            assert [node.name for node in broker.nodes()] == ["rabbit@h2"]
        released.set()
        for server in (hangs, well):
            server.shutdown()
