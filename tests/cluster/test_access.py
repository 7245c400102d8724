"""Servers require TLS and enforce each role's permissions, on Debian 13 and Debian 14."""

from __future__ import annotations

import contextlib
import socket
import ssl
import subprocess
import sysconfig

import amqp
import pytest
import redis

from clusterkit.ops.inventory.model import Group
from clusterkit.ops.state.credentials import secrets
from tests.support.checks.brokerpermissions import ACTS, WORKS
from tests.support.harness import ROOT, WAIT_TIMEOUT
from tests.support.lab.labcluster import LabCluster

pytestmark = pytest.mark.gate
#: Server -> its host group, a plaintext request, and part of the reply it would send without TLS.
SERVERS: dict[str, tuple[Group, bytes, bytes]] = {
    "amqp": ("brokers", b"AMQP\x00\x00\x09\x01", b"AMQP"),
    "management": ("brokers", b"GET /api/overview HTTP/1.0\r\n\r\n", b"rabbit"),
    "results": ("results", b"PING\r\n", b"PONG"),
    "sentinel": ("results", b"PING\r\n", b"PONG"),
    "flower": ("monitors", b"GET / HTTP/1.0\r\n\r\n", b"Flower"),
}


@pytest.fixture(params=["trixie", pytest.param("forky", marks=pytest.mark.long)])
def lab(request: pytest.FixtureRequest) -> LabCluster:
    found: LabCluster = request.getfixturevalue("forky" if request.param == "forky" else "cluster")
    return found


@pytest.mark.parametrize("server", SERVERS)
def test_server_does_not_answer_without_tls(lab: LabCluster, server: str) -> None:
    _, greeting, answer = SERVERS[server]
    for address in _addresses(lab, server):
        with socket.create_connection(address, timeout=WAIT_TIMEOUT) as plain:
            plain.sendall(greeting)
            assert answer not in _read(plain)


@pytest.mark.parametrize("server", SERVERS)
def test_server_certificate_is_signed_by_the_ca_and_matches_the_address(lab: LabCluster, server: str) -> None:
    context = ssl.create_default_context(cafile=lab.model.state_dir / "ca.pem")
    for address, port in _addresses(lab, server):
        with (
            socket.create_connection((address, port), timeout=WAIT_TIMEOUT) as plain,
            context.wrap_socket(plain, server_hostname=address) as encrypted,
        ):
            assert encrypted.version() in {"TLSv1.2", "TLSv1.3"}


@pytest.mark.parametrize("pool", ["prefork", "gevent", "eventlet"])
def test_broken_tls_connection_does_not_affect_other_connections(lab: LabCluster, pool: str) -> None:
    program = (ROOT / "tests/support/clients/two_connections.py").read_text()
    python = f"{lab.model.home}/releases/current/venv/bin/python"
    host = lab.model.group("workers")[0]
    if pool == "eventlet":  # no node has this pool, so the release lacks these pure Python packages
        folder = lab.on(host, "mktemp --directory").strip()
        packed = subprocess.check_output(["tar", "-cC", sysconfig.get_path("purelib"), "eventlet", "dns"])
        unpack = ["docker", "exec", "-i", lab.container(host), "tar", "-xoC", folder]
        subprocess.run(unpack, input=packed, check=True)
        python = f"PYTHONPATH={folder} {python}"
    output = lab.on(host, f"{python} - {pool} <<'END'\n{program}END")
    assert "timed out\n" in output, output


def _addresses(lab: LabCluster, server: str) -> list[tuple[str, int]]:
    model = lab.model
    hosts = model.group(SERVERS[server][0])
    return [(model.listen_address(host), getattr(model.ports, server)) for host in hosts]


def _read(plain: socket.socket) -> bytes:
    answer = b""
    plain.settimeout(3)
    try:
        while part := plain.recv(4096):
            answer += part
    except OSError:
        pass
    return answer


@pytest.mark.parametrize(
    ("role", "command"),
    [
        ("producer", ["KEYS", "*"]),
        ("producer", ["FLUSHALL"]),
        ("worker", ["CONFIG", "GET", "*"]),
        ("worker", ["SET", "clusterkit:redbeat::schedule", "1"]),
        ("scheduler", ["SET", "celery-task-meta-x", "1"]),
        ("scheduler", ["ACL", "LIST"]),
    ],
)
def test_result_store_denies_commands_outside_the_role(
    lab: LabCluster, role: str, command: list[str]
) -> None:
    password = secrets.of(lab.model).results[role]
    store = redis.Redis(
        host=lab.model.listen_address("h1"),
        port=lab.model.ports.results,
        username=role,
        password=password,
        ssl=True,
        ssl_ca_certs=str(lab.model.state_dir / "ca.pem"),
    )
    with pytest.raises(redis.exceptions.NoPermissionError):
        store.execute_command(*command)  # type: ignore[no-untyped-call]


def test_result_store_has_no_default_user(lab: LabCluster) -> None:
    store = redis.Redis(
        host=lab.model.listen_address("h1"),
        port=lab.model.ports.results,
        ssl=True,
        ssl_ca_certs=str(lab.model.state_dir / "ca.pem"),
    )
    with pytest.raises(redis.exceptions.AuthenticationError):
        store.ping()


def _login(lab: LabCluster, user: str, password: str) -> amqp.Connection:
    model = lab.model
    address = model.listen_address("h1")
    return amqp.Connection(
        f"{address}:{model.ports.amqp}",
        userid=f"{model.name}.{user}",
        virtual_host=model.name,
        password=password,
        confirm_publish=True,
        connect_timeout=WAIT_TIMEOUT,
        ssl={
            "ca_certs": str(model.state_dir / "ca.pem"),
            "cert_reqs": ssl.CERT_REQUIRED,
            "server_hostname": address,
        },
    )


@pytest.mark.parametrize("role", [role for role in WORKS if role in secrets.ROLES])
def test_broker_denies_operations_outside_the_role(lab: LabCluster, role: str) -> None:
    allowed = []
    with _login(lab, role, secrets.of(lab.model).broker[role]) as connection:
        for operation in sorted(ACTS.keys() - WORKS[role]):
            channel = connection.channel()
            with contextlib.suppress(amqp.AccessRefused):
                ACTS[operation](channel)
                allowed.append(operation)
    assert allowed == []


def test_broker_has_no_guest_user(lab: LabCluster) -> None:
    # A failed login would prove nothing: RabbitMQ refuses guest from other hosts anyway.
    users = {user["name"] for user in lab.administrator().definitions()["users"]}
    assert f"{lab.model.name}.operator" in users
    assert "guest" not in users
