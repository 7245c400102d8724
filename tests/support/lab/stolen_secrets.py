"""Checks that a takeover of the three-host lab locks out the old secrets and loses no task."""

from __future__ import annotations

import contextlib
import itertools
import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import amqp
import httpx
import pytest
import redis

from clusterkit.ops.config import result_acl, urls
from clusterkit.ops.operations.deploy.credentials import Credentials
from clusterkit.ops.state.records.releases import Record
from clusterkit.runtime import client
from clusterkit.runtime.contract.cluster_file import SCALER
from clusterkit.runtime.errors import ClusterkitError
from tests.support.clusters.load import Load
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab import labapp
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster

WORK = "ledger.app.work"
#: Name and password of an administrator who is not in the inventory.
INTRUDER = "intruder"
#: The queue in which tasks wait throughout, and their number.
PARKED, BACKLOG = "io", 300


class Thief:
    """Holds a copy of the cluster's secrets, and an administrator account of their own."""

    def __init__(self, lab: LabCluster) -> None:
        self.lab, self.model = lab, lab.model
        keys = Credentials.load(self.model)
        assert keys.pki
        self.pki, self.secrets = keys.pki, keys.secrets
        self.addresses = [self.model.listen_address(host) for host in self.model.hosts]
        # Without verification, a failed login means that the server refused the password.
        self.tls = unverified()

    def login(self, role: str) -> tuple[str, str]:
        user = role if role == INTRUDER else f"{self.model.name}.{self.secrets.user(role)}"
        return user, self.secrets.broker[role]

    def add_administrator(self) -> None:
        self.secrets = replace(
            self.secrets,
            broker={**self.secrets.broker, INTRUDER: INTRUDER},
            results={**self.secrets.results, INTRUDER: INTRUDER},
        )
        for path, body in {
            "users": {"password": INTRUDER, "tags": "administrator"},
            f"permissions/{self.model.name}": {"configure": ".*", "write": ".*", "read": ".*"},
        }.items():
            url, login = urls.brokers(self.model)[0], self.login("operator")
            httpx.put(
                f"{url}api/{path}/{INTRUDER}", json=body, auth=login, verify=self.tls, timeout=60
            ).raise_for_status()
        for address in self.addresses:
            store = self.store(address, self.model.ports.results, "operator")
            for command in (f"ACL SETUSER {INTRUDER} on >{INTRUDER} ~* +@all", "ACL SAVE"):
                store.send_command(*command.split())
                store.read_response()
            store.disconnect()

    def broker(self, address: str, user: str) -> Any:
        connection = amqp.Connection(
            f"{address}:{self.model.ports.amqp}",
            *self.login(user),
            virtual_host=self.model.name,
            ssl={"cert_reqs": ssl.CERT_NONE},
        )
        connection.connect()
        return connection

    def store(self, address: str, port: int, user: str) -> Any:
        options: Any = {
            "username": self.secrets.user(user),
            "password": self.secrets.results[user],
            "socket_timeout": 60,
        }
        connection = redis.SSLConnection(host=address, port=port, ssl_cert_reqs="none", **options)
        connection.connect()  # type: ignore[no-untyped-call]
        return connection

    def attempts(self) -> dict[str, bool]:
        """Try every secret on every server, and return whether each was accepted. A dead server raises."""
        model, ports, found = self.model, self.model.ports, {}
        sentinel_users = [acl.role for acl in result_acl.matrix(model) if acl.sentinel]

        @contextlib.contextmanager
        def attempt(name: str, *refusals: type[Exception]) -> Iterator[None]:
            found[name] = False
            with contextlib.suppress(*refusals):
                yield
                found[name] = True

        for address in self.addresses:
            for user in self.secrets.broker:
                with attempt(f"AMQP {user}@{address}", amqp.AccessRefused):
                    self.broker(address, user).close()
            for port, users in {
                ports.results: [user for user in self.secrets.results if not user.startswith(SCALER)],
                ports.sentinel: sentinel_users,
            }.items():
                for user in users:
                    with attempt(f"store {user}@{address}:{port}", redis.AuthenticationError):
                        self.store(address, port, user).disconnect()
        servers = itertools.product(
            self.addresses, (ports.amqp, ports.management, ports.results, ports.sentinel)
        )
        trusting = ssl.create_default_context(cadata=self.pki.ca)
        for server in (*servers, (model.listen_address(model.group("monitors")[0]), ports.flower)):
            with (
                attempt(f"CA {server}", ssl.SSLCertVerificationError),
                socket.create_connection(server) as plain,
            ):
                trusting.wrap_socket(plain, server_hostname=server[0]).close()
        return found | self._web_logins() | self._cluster_logins()

    def status_code(self, url: str, user: str, password: str) -> int:
        return httpx.get(url, auth=(user, password), verify=self.tls, timeout=60).status_code

    def _web_logins(self) -> dict[str, bool]:
        pages = [(urls.flower(self.model), *login) for login in self.secrets.flower_passwords.items()]
        pages += [(urls.metrics(self.model)[0], *login) for login in self.secrets.metrics.items()]
        pages += [
            (f"{url}api/whoami", *self.login(user))
            for url in urls.brokers(self.model)
            for user in self.secrets.broker.keys() & {"operator", "monitor", "flower", INTRUDER}
        ]
        return {f"{page[1]} at {page[0]}": {200: True, 401: False}[self.status_code(*page)] for page in pages}

    def _cluster_logins(self) -> dict[str, bool]:
        """Try the host certificates and the cookie on the distribution ports, from behind the firewall."""
        found = {}
        for (host, issued), address in zip(self.pki.hosts.items(), self.addresses, strict=True):
            self.lab.on(host, f"cat >/tmp/stolen.pem <<'END'\n{issued.certificate}{issued.key}END")
            # With TLS 1.2, the handshake includes the server's verdict on the client's certificate.
            handshake = self.lab.on(
                host,
                f"openssl s_client -brief -tls1_2 -connect {address}:{self.model.ports.distribution}"
                " -cert /tmp/stolen.pem </dev/null",
                code=None,
            )
            found[f"certificate of {host}"] = verdict(handshake, "CONNECTION ESTABLISHED", "alert unknown ca")
            ping = f"{self.model.home}/bin/rabbitmqctl --erlang-cookie {self.secrets.erlang_cookie} ping"
            found[f"cookie on {host}"] = verdict(
                self.lab.on(host, ping, code=None), "Ping succeeded", "Failed to connect and authenticate"
            )
        return found


def unverified() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def verdict(output: str, accepted: str, refused: str) -> bool:
    assert (accepted in output) != (refused in output), output
    return accepted in output


@contextlib.contextmanager
def locking_out(lab: LabCluster) -> Iterator[Thief]:
    """Assert that all stolen secrets and open connections work before the block, and none after it."""
    thief = Thief(lab)
    thief.add_administrator()
    before = thief.attempts()
    assert all(before.values()), [name for name, accepted in before.items() if not accepted]
    ports = thief.model.ports
    brokers = [thief.broker(at, user) for at in thief.addresses for user in ("operator", INTRUDER)]
    stores = [
        thief.store(at, port, "operator")
        for at in thief.addresses
        for port in (ports.results, ports.sentinel)
    ]

    def ping(store: Any) -> None:
        store.send_command("PING")
        store.read_response()

    for broker, store in zip(brokers, stores, strict=True):
        broker.channel()
        ping(store)
    yield thief
    for broker, store in zip(brokers, stores, strict=True):
        with pytest.raises((OSError, amqp.ConnectionError)):
            broker.channel()
        broker.collect()
        with pytest.raises(redis.ConnectionError):
            ping(store)
    assert thief.attempts() == dict.fromkeys(before, False)
    assert all(Thief(lab).attempts().values())
    MEASUREMENTS.append(f"takeover: {len(before)} uses of the old secrets accepted before, all refused after")


@contextlib.contextmanager
def losing_nothing(lab: LabCluster, folder: Path, title: str, seconds: int) -> Iterator[None]:
    """Run the block with a backlog, delayed tasks and an external producer; assert that all tasks finish.

    The delayed tasks come due over ``seconds``. The app's source is broken, and must not be deployed.
    """
    steady, backlog, delayed = Load(lab), Load(lab), Load(lab)
    lab.make("producer-export", "NAME=web", f"OUT={folder / 'old'}")
    old = client.connect(path=folder / "old" / "cluster.json", timeout=60)
    stored = old.send_task("ledger.app.spare")
    version = stored.get(timeout=WAIT_TIMEOUT)
    release = Record.load(lab.model).entries

    def send(load: Load, **options: Any) -> None:
        old.send_task(WORK, [load.run, load.sent, 0.01], ignore_result=True, **options)
        load.sent += 1

    # The node consumes the queue again when it restarts.
    control = client.connect(path=lab.model.operator_file, timeout=60).control
    nodes = len(lab.model.expected_nodes())
    assert len(control.cancel_consumer(PARKED, reply=True, limit=nodes, timeout=60)) == nodes
    broker = lab.broker()  # a node replies before it has cancelled its consumer
    eventually(lambda: not broker.queues()[PARKED].consumers, what="no node consumes it", every=1)
    for _ in range(BACKLOG):
        send(backlog, queue=PARKED)
    for countdown in range(5, seconds, 3):
        send(delayed, countdown=countdown)
    assert lab.waiting(PARKED) == BACKLOG
    stop = threading.Event()

    def produce() -> None:
        while not stop.wait(0.2):
            with contextlib.suppress(ClusterkitError):  # only confirmed tasks count as sent
                send(steady)

    with ThreadPoolExecutor(1) as pool:
        producing = pool.submit(produce)
        try:
            labapp.new_version(lab, version, "raise RuntimeError('this version must not be deployed')")
            eventually(steady.executions, what="tasks run")
            yield
        finally:
            labapp.new_version(lab, version)
            stop.set()
        producing.result()
    with pytest.raises(ClusterkitError):
        send(steady)
    lab.make("producer-export", "NAME=web", f"OUT={folder / 'new'}")
    new = client.connect(path=folder / "new" / "cluster.json", timeout=60)
    assert new.AsyncResult(stored.id).result == version
    assert new.send_task("ledger.app.spare").get(timeout=WAIT_TIMEOUT) == version
    loads = (steady, backlog, delayed)
    eventually(lambda: not any(load.lost() for load in loads), what="all tasks finish", cluster=lab, every=1)
    assert Record.load(lab.model).entries == release
    lab.healthy()
    times = sorted(execution.at for load in loads for execution in load.executions())
    MEASUREMENTS.append(
        f"{title}: {sum(load.sent for load in loads)} tasks confirmed, 0 lost,"
        f" {sum(len(load.twice()) for load in loads)} started twice,"
        f" none ran for {max(b - a for a, b in itertools.pairwise(times)):.0f} s"
    )
