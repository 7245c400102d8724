"""Every wait for the broker respects the caller's deadline."""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from amqp.transport import Transport
from celery import Celery
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.compat.amqp import dead_peers
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.errors import PublishTimeoutError
from tests.support.harness import WAIT_TIMEOUT

#: Seconds that the test waits for a call. Unpatched, each call would block for days.


@pytest.fixture
def certificate(tmp_path: Path) -> Path:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "broker")])
    now = datetime.now(UTC)
    made = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .sign(key, hashes.SHA256())
    )
    path = tmp_path / "broker.pem"
    private = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    path.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, *private)
        + made.public_bytes(serialization.Encoding.PEM)
    )
    return path


@pytest.fixture(params=["plain", "TLS"])
def unresponsive(request: pytest.FixtureRequest, certificate: Path) -> Iterator[tuple[int, Any]]:
    """A broker that accepts connections and never replies: its port and the TLS client settings."""
    held = []
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate)

    def take(server: socket.socket) -> None:
        while True:
            try:
                connection = server.accept()[0]
                held.append(
                    context.wrap_socket(connection, server_side=True)
                    if request.param == "TLS"
                    else connection
                )
            except ssl.SSLError:
                continue
            except OSError:
                return

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=take, args=(server,), daemon=True).start()
        yield (
            server.getsockname()[1],
            {"cert_reqs": ssl.CERT_NONE} if request.param == "TLS" else False,
        )
        server.shutdown(socket.SHUT_RDWR)
    for connection in held:
        connection.close()


def returns(call: Callable[[], None]) -> bool:
    """Return whether a call returns in time."""
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(WAIT_TIMEOUT)
    return not thread.is_alive()


def one(app: Celery) -> None:
    app.send_task("unit.take", timeout=1)


def many(app: Celery) -> None:
    submit_many("unit.take", [1], app=app, timeout=1)


@pytest.mark.parametrize("send", [one, many])
def test_deadline_includes_connecting(unresponsive: tuple[int, Any], send: Callable[[Celery], None]) -> None:
    port, tls = unresponsive
    nodes = ";".join([f"amqp://127.0.0.1:{port}//"] * 3)
    app = protect(Celery("unit", broker=nodes, set_as_current=False))
    app.conf.update(broker_connection_timeout=1e6, broker_use_ssl=tls, task_ignore_result=True)
    raised: list[BaseException] = []

    def call() -> None:
        try:
            send(app)
        except PublishTimeoutError as error:
            raised.append(error)

    assert returns(call), "it goes on after its time"
    assert "cannot be reached" in str(raised[0])


@pytest.mark.parametrize("unresponsive", ["TLS"], indirect=True)
def test_tls_close_does_not_wait_for_the_peer(unresponsive: tuple[int, Any]) -> None:
    port, tls = unresponsive
    dead_peers.patch_dead_connections()
    transport = Transport(f"127.0.0.1:{port}", connect_timeout=1e6, ssl=tls)
    transport.connect()
    assert returns(transport.close)
