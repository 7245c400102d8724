"""Faults of a live cluster's real servers. Each is a context manager, and takes effect at once.

with faults.of(live) as broker, broker.full_queue("celery"):
    ...  # a client with the URL `broker.tapped(url)` publishes to that exchange
assert broker.tap.events == ["publish", "nack"]
"""

from __future__ import annotations

import contextlib
import socket
import socketserver
import struct
import threading
from collections.abc import Iterator
from typing import Any

import amqp
from amqp.spec import Basic, Channel
from kombu import Connection

from clusterkit.runtime.core.store.connection import store_client
from tests.support.clusters.livecluster import LiveCluster
from tests.support.harness import eventually

#: Each fault of a publish, and the event by which the tap sees that it has struck.
OF_A_PUBLISH = {
    "full_queue": "nack",
    "missing_route": "return",
    "withheld_confirm": "withheld",
    "closed_channel": "closed",
    "lost_connection": "cut",
}
_FULL = "always-full"
_FROM_BROKER = {Basic.Ack: "confirm", Basic.Nack: "nack", Basic.Return: "return", Channel.Close: "closed"}
_FROM_CLIENT = {Basic.Publish: "publish", Basic.Ack: "ack", Basic.Reject: "reject"}


class Tap(socketserver.ThreadingTCPServer):
    """An AMQP proxy that records in `events` how messages are published and settled, in order."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.port = port
        self.events: list[str] = []
        #: Event -> what happens instead.
        self.instead: dict[str, str] = {}
        self.is_down = False
        self.clients: list[socket.socket] = []
        #: Confirms wait while a test holds this lock.
        self.confirms = threading.Lock()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def verify_request(self, request: Any, _address: Any) -> bool:
        self.clients.append(request)
        return not self.is_down

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Cut all connections and every new one, as if the broker were down."""
        self.is_down = True
        for client in self.clients:
            with contextlib.suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)
        try:
            yield
        finally:
            self.is_down = False

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    @property
    def settled(self) -> list[str]:
        """The confirms, and what the clients did with received messages: ack, requeue or reject."""
        return [event for event in self.events if event in {"confirm", "ack", "requeue", "reject"}]


class _Handler(socketserver.BaseRequestHandler):
    server: Tap

    def handle(self) -> None:
        self.withheld: list[bytes] = []
        self.is_owed = False
        with socket.create_connection(("127.0.0.1", self.server.port)) as broker:
            broker.sendall(self.request.recv(8, socket.MSG_WAITALL))  # the protocol header
            replies = threading.Thread(target=self._copy, args=(broker, self.request, _FROM_BROKER))
            replies.start()
            self._copy(self.request, broker, _FROM_CLIENT)
            replies.join()

    def setup(self) -> None:
        self._releasing = threading.Lock()

    def _release_withheld(self) -> None:
        """Send the withheld confirms. No later one may overtake them, because it can cover their tags too."""
        with self._releasing:
            while self.withheld:
                self.request.sendall(self.withheld.pop(0))

    def _copy(self, source: socket.socket, target: socket.socket, names: dict[Any, str]) -> None:
        with contextlib.suppress(OSError), source.makefile("rb") as stream:
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while head := stream.read(7):  # type, channel and size
                frame = head + stream.read(int.from_bytes(head[3:]) + 1)
                event = names.get(struct.unpack_from(">HH", frame, 7), "") if head[0] == 1 else ""
                if event == "publish" and b"task.multi" in frame:  # announcements have their own connection
                    event = ""
                event = (
                    "requeue" if event == "reject" and frame[-2] else self.server.instead.get(event, event)
                )
                if event:
                    self.server.events.append(event)
                    self.is_owed = event == "publish" and "confirm" in self.server.instead
                if event == "confirm":
                    with self.server.confirms:
                        pass
                if event == "cut":
                    break
                if event in {"publish", "confirm"}:
                    self._release_withheld()
                (self.withheld.append if event == "withheld" else target.sendall)(frame)
        if names is _FROM_CLIENT:  # a slow broker would never confirm to a client that has given up
            eventually(lambda: not self.is_owed, what="the confirm to withhold", every=0.01)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Faults:
    """The faults of ``cluster``. ``channel`` is an administrator's, and bypasses the ``tap``."""

    def __init__(self, cluster: LiveCluster, tap: Tap, channel: Any) -> None:
        self.cluster, self.tap, self.channel = cluster, tap, channel
        self.operator = cluster.file("operator")

    def tapped(self, url: str) -> str:
        """Return the broker's ``url`` with the port of the tap."""
        return url.replace(f":{self.tap.port}/", f":{self.tap.server_address[1]}/")

    @contextlib.contextmanager
    def closed_channel(self, exchange: str) -> Iterator[None]:
        """Delete ``exchange``, so that the broker closes the channel of a publisher."""
        path, api = f"exchanges/{self.cluster.name}/{exchange}/bindings", self.cluster.shared.api
        bindings = [
            binding for end in ("source", "destination") for binding in api.request("GET", f"{path}/{end}")
        ]
        try:
            self.channel.exchange_delete(exchange)
            yield
        finally:
            self.channel.exchange_declare(exchange, "topic", durable=True, auto_delete=False)
            for binding in bindings:
                bind = getattr(self.channel, f"{binding['destination_type']}_bind")
                bind(binding["destination"], binding["source"], binding["routing_key"])

    @contextlib.contextmanager
    def missing_route(self, exchange: str) -> Iterator[None]:
        """Remove the bindings of ``exchange``. The broker discards a message, and confirms it."""
        with self.closed_channel(exchange):
            self.channel.exchange_declare(exchange, "topic", durable=True, auto_delete=False)
            yield

    @contextlib.contextmanager
    def full_queue(self, exchange: str) -> Iterator[None]:
        """Route the messages of ``exchange`` to a quorum queue that is full. The broker nacks them."""
        arguments = {"x-queue-type": "quorum", "x-max-length": 1, "x-overflow": "reject-publish"}
        self.channel.queue_declare(_FULL, durable=True, auto_delete=False, arguments=arguments)
        with contextlib.suppress(amqp.exceptions.MessageNacked):
            while True:  # a quorum queue overshoots its limit
                self.channel.basic_publish_confirm(amqp.Message(b""), "", _FULL)
        with self.missing_route(exchange):
            self.channel.queue_bind(_FULL, exchange, "#")
            try:
                yield
            finally:
                self.channel.queue_unbind(_FULL, exchange, "#")

    def withheld_confirm(self, _exchange: str = "") -> contextlib.AbstractContextManager[None]:
        """Hold each confirm back until the connection's next publish, for whose confirm it could pass."""
        return self._replacing("confirm", "withheld")

    def lost_connection(self, _exchange: str = "") -> contextlib.AbstractContextManager[None]:
        """Cut a connection when it publishes. The broker does not receive the message."""
        return self._replacing("publish", "cut")

    @contextlib.contextmanager
    def _replacing(self, event: str, instead: str) -> Iterator[None]:
        self.tap.instead[event] = instead
        try:
            yield
        finally:
            del self.tap.instead[event]

    @contextlib.contextmanager
    def refusing_store(self, role: str) -> Iterator[None]:
        """Make the result store refuse every command of ``role`` that has a key."""
        store: Any
        with store_client(self.operator, retry_for=0) as store:
            store.execute_command("ACL", "SETUSER", role, "resetkeys", "clearselectors")
            try:
                yield
            finally:
                store.acl_load()

    def wait_for(self, event: str) -> None:
        """Wait until the tap has seen ``event``."""
        eventually(lambda: event in self.tap.events, what=f"the event {event!r}", every=0.01)


@contextlib.contextmanager
def of(cluster: LiveCluster) -> Iterator[Faults]:
    """Provide the faults of ``cluster``, with a new tap."""
    url = cluster.file("operator").broker_url
    with Connection(url) as connection, Tap(connection.port) as tap:
        yield Faults(cluster, tap, connection.default_channel)
