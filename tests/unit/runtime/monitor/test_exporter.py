"""The metrics exporter: authentication, and its requests to brokers and TLS servers."""

from __future__ import annotations

import base64
import contextlib
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from clusterkit.ops.state.credentials import pki
from clusterkit.runtime.monitor.exporter import Broker, expiry_of, with_basic_auth
from tests.support.inputs import vaults
from tests.support.servers.ports import free_ports


def test_requires_basic_authentication() -> None:
    statuses: list[str] = []

    def app(_: Any, start_response: Any) -> list[bytes]:
        start_response("200 OK", [])
        return [b"metrics"]

    def get(login: str) -> bytes:
        header = {"HTTP_AUTHORIZATION": f"Basic {base64.b64encode(login.encode()).decode()}"} if login else {}
        protected = with_basic_auth(app, {"prometheus": "a:b"})
        return b"".join(protected(header, lambda status, _: statuses.append(status)))

    assert [get(login) for login in ("prometheus:a:b", "prometheus:", "x:a:b", "")] == [
        b"metrics",
        *[b""] * 3,
    ]
    assert statuses == ["200 OK", *["401 Unauthorized"] * 3]


class Api(BaseHTTPRequestHandler):
    """A fake of RabbitMQ's HTTP API with one user."""

    def do_GET(self) -> None:
        allowed = self.headers["Authorization"] == f"Basic {base64.b64encode(b'flower:secret').decode()}"
        path = self.path.partition("?")[0]
        bodies = {"/api/queues/%2F": b'[{"name": "io"}]', "/api/nodes": b'[{"name": "rabbit@h1"}]'}
        self.send_response(200 if allowed and path in bodies else 401)
        self.end_headers()
        self.wfile.write(bodies.get(path, b""))

    def log_message(self, *_: Any) -> None:
        """Suppress the access log."""


def test_reads_queues_and_nodes_from_the_http_api() -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as server:
        threading.Thread(target=server.serve_forever).start()
        place = f"127.0.0.1:{server.server_port}/api/"
        broker = Broker(f"http://flower:secret@{place}", "/")
        assert [*broker.queues()] == ["io"]
        assert [node.name for node in broker.nodes()] == ["rabbit@h1"]
        with pytest.raises(HTTPError, match="401"):
            Broker(f"http://flower:wrong@{place}", "/").queues()
        server.shutdown()


def test_reports_certificate_expiry_and_zero_for_another_ca(tmp_path: Path) -> None:
    identities = {"h1": pki.Identity(("h1.test.internal",))}
    own, other = (vaults.certificates(tmp_path / name, identities) for name in ("own", "other"))
    (tmp_path / "h1.pem").write_text(own.hosts["h1"].certificate + own.hosts["h1"].key)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tmp_path / "h1.pem")
    with ThreadingHTTPServer(("127.0.0.1", 0), Api) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.handle_error = lambda *_: None  # type: ignore[method-assign]
        threading.Thread(target=server.serve_forever).start()
        with contextlib.closing(server.socket):
            found = [
                expiry_of("127.0.0.1", server.server_port, str(identity.ca_path)) for identity in (own, other)
            ]
            server.shutdown()
    assert found == [own.hosts["h1"].end.timestamp(), 0]
    (unused,) = free_ports(1)
    assert expiry_of("127.0.0.1", unused, str(own.ca_path)) is None
