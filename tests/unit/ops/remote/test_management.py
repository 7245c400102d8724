"""What is asked of RabbitMQ's HTTP API, with a server that takes its time."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import httpx
import pytest
from harness import eventually

from clusterkit.ops.remote import management
from clusterkit.runtime.errors import ClusterUnreachableError


class Slow(BaseHTTPRequestHandler):
    """Answers later than a question may take."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()

    def do_GET(self) -> None:
        time.sleep(0.5)
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Members(BaseHTTPRequestHandler):
    """Knows one node, which runs."""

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
        with management.Broker([f"http://127.0.0.1:{server.server_port}"], "guest", "guest") as broker:
            yield broker
        server.shutdown()


def test_declaring_may_take_longer_than_a_question(broker: management.Broker) -> None:
    broker.add_definitions({"queues": []})
    with pytest.raises(ClusterUnreachableError, match="does not answer"):
        broker.version()


def test_a_message_that_waits_for_its_next_delivery_is_no_dead_letter() -> None:
    counted = {"messages": 5, "messages_ready": 1, "messages_unacknowledged": 1, "messages_delayed": 2}
    queue = management.Queue.from_api({"name": "cpu", **counted})
    assert (queue.ready, queue.unacknowledged, queue.held) == (3, 1, 1)


def test_a_node_that_is_cut_off_does_not_say_which_others_are_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """With RabbitMQ 4.3 it goes on answering."""
    views = {"http://cut-off": {"a"}, "http://well": {"b", "c"}}

    def ask_at(url: str, *_: Any) -> httpx.Response:
        return httpx.Response(200, json=[{"name": name, "running": name in views[url]} for name in "abc"])

    with management.Broker([*views], "monitor", "") as broker:
        monkeypatch.setattr(broker, "_ask_at", ask_at)
        assert [node.name for node in broker.nodes() if not node.running] == ["a"]
        assert broker._urls[0] == "http://well"
        views["http://well"] = {"b"}  # now each is alone
        assert len(broker.nodes()) == 3


def test_a_node_that_hangs_holds_up_nobody_who_asks_for_all() -> None:
    ended = threading.Event()

    class Hangs(Members):
        def do_GET(self) -> None:
            ended.wait()

    with HTTPServer(("127.0.0.1", 0), Hangs) as hangs, HTTPServer(("127.0.0.1", 0), Members) as well:
        for server in (hangs, well):
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        urls = [f"http://127.0.0.1:{server.server_port}" for server in (hangs, well)]
        with management.Broker(urls, "monitor", "") as broker, broker.within(60):
            assert [node.name for node in broker.nodes()] == ["rabbit@h2"]
        # A thread reads from a socket whose number must not become another's.
        assert not broker._client.is_closed
        ended.set()
        eventually(lambda: broker._client.is_closed, what="the last answer closes the connections")
        for server in (hangs, well):
            server.shutdown()
