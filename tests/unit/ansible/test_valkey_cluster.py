"""Tests for the `valkey_cluster` module, with fake servers and Sentinels."""

from __future__ import annotations

import importlib
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.state.credentials import pki
from tests.support.inputs import vaults

Call = Callable[..., dict[str, Any]]

HERE, THERE, ELSEWHERE = "127.0.0.1", "127.0.0.2", "127.0.0.3"


class Fake(socketserver.ThreadingTCPServer):
    """A fake Redis server. ``answers`` maps command prefixes to replies."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, address: str = HERE, port: int = 0) -> None:
        self.answers: dict[str, Any] = {"AUTH operator open-sesame": "OK", "AUTH": ValueError("WRONGPASS no")}
        self.received: list[str] = []
        super().__init__((address, port), Handler)

    @property
    def port(self) -> int:
        return int(self.server_address[1])

    def answer(self, words: list[str]) -> Any:
        command = " ".join(words)
        self.received.append(command)
        found = next((value for start, value in self.answers.items() if command.startswith(start)), "OK")
        return found.pop(0) if isinstance(found, Turns) and len(found) > 1 else found


class Turns(list[Any]):
    """Replies that are sent in turn; the last one repeats."""


class Handler(socketserver.StreamRequestHandler):
    """Answers one connection."""

    server: Fake

    def handle(self) -> None:
        while words := self.words():
            self.wfile.write(encoded(self.server.answer(words)))

    def words(self) -> list[str]:
        count = self.rfile.readline()
        words = []
        for _ in range(int(count[1:]) if count else 0):
            length = int(self.rfile.readline()[1:])
            words.append(self.rfile.read(length + 2)[:-2].decode())
        return words


def encoded(value: Any) -> bytes:
    if isinstance(value, Turns):
        value = value[0]
    if isinstance(value, Exception):
        return f"-{value}\r\n".encode()
    if isinstance(value, list):
        return b"*%d\r\n" % len(value) + b"".join(encoded(item) for item in value)
    if isinstance(value, dict):
        return encoded([part for pair in value.items() for part in pair])
    return b"$%d\r\n%b\r\n" % (len(str(value).encode()), str(value).encode())


def info(directory: Path, **more: str) -> str:
    lines = {
        "valkey_version": "8.1.1",
        "config_file": str(directory / "valkey.conf"),
        "role": "master",
        **more,
    }
    return "# Server\r\n" + "".join(f"{name}:{value}\r\n" for name, value in lines.items())


def state(address: str, **more: str) -> dict[str, str]:
    return {"ip": address, "flags": "slave", "config-epoch": "1", "quorum": "2", **more}


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return a server's directory, as the role leaves it before the first start."""
    (tmp_path / "sentinel").mkdir()
    rules = "user default off ~* &* +@all\nuser worker on #00 ~a* +get (~b* +set)\n"
    for path in (tmp_path / "users.acl", tmp_path / "sentinel" / "users.acl"):
        path.write_text(rules)
    (tmp_path / "valkey.log").write_text("a server log line\n")
    return tmp_path


def serve(fake: Fake) -> Iterator[Fake]:
    with fake:
        threading.Thread(target=fake.serve_forever, args=(0.01,), daemon=True).start()
        yield fake
        fake.shutdown()


@pytest.fixture
def server(directory: Path) -> Iterator[Fake]:
    """Return a server that runs."""
    fake = Fake()
    fake.answers |= {"INFO": info(directory), "ACL LIST": ["user default off", "user worker on"]}
    yield from serve(fake)


@pytest.fixture
def sentinel() -> Iterator[Fake]:
    """Return a Sentinel that knows all three hosts and reports this host as the master."""
    fake = Fake()
    fake.answers |= {
        "ACL LIST": ["user default off"],
        "SENTINEL MASTER results": state(HERE, flags="master"),
        "SENTINEL REPLICAS": [state(THERE), state(ELSEWHERE)],
        "SENTINEL SENTINELS": [state(THERE), state(ELSEWHERE)],
    }
    yield from serve(fake)


@pytest.fixture
def run_module(call: Call, directory: Path, server: Fake, monkeypatch: pytest.MonkeyPatch) -> Call:
    """Return a function that calls the module for this host."""
    monkeypatch.setattr(importlib.import_module("valkey_cluster"), "_REPLY_TIMEOUT", 60.0)

    def run(sentinel: Fake | None = None, **more: Any) -> dict[str, Any]:
        arguments = {
            "address": HERE,
            "port": server.port,
            "sentinel_port": sentinel.port if sentinel else 0,
            "addresses": [HERE, THERE, ELSEWHERE] if sentinel else [HERE],
            "password": "open-sesame",
            "directory": str(directory),
            "log_directory": str(directory),
            "timeout": 0,
        }
        return call("valkey_cluster", **{**arguments, **more})

    return run


def test_single_server_reports_version_and_is_master(run_module: Call) -> None:
    result = run_module()
    assert (result["failed"], result["changed"], result["version"], result["master"]) == (
        False,
        False,
        "8.1.1",
        HERE,
    )


def test_waits_for_server_that_is_loading_data(run_module: Call, server: Fake, directory: Path) -> None:
    server.answers["INFO"] = Turns(
        [ValueError("LOADING it is"), ValueError("LOADING it is"), info(directory)]
    )
    assert run_module(timeout=120)["version"] == "8.1.1"


def test_shows_log_of_server_that_never_finishes_loading(run_module: Call, server: Fake) -> None:
    server.answers["INFO"] = ValueError("LOADING it is")
    message = run_module()["msg"]
    assert "is not ready after 0 s: LOADING it is" in message
    assert "a server log line" in message


def test_fails_at_once_on_foreign_server(run_module: Call, server: Fake, tmp_path: Path) -> None:
    assert (
        "it rejected the operator's password (WRONGPASS no)"
        in run_module(password="wrong", timeout=60)["msg"]
    )
    server.answers["INFO"] = info(tmp_path / "other")
    assert "it was started with a different configuration file" in run_module(timeout=60)["msg"]


def test_replica_of_removed_host_fails_with_advice(run_module: Call, server: Fake, directory: Path) -> None:
    server.answers["INFO"] = info(directory, role="slave", master_host=THERE)
    assert f"replica of {THERE}" in run_module(timeout=60)["msg"]


class Encrypted(Fake):
    """A fake TLS server that presents the certificate it last loaded from a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.read()
        super().__init__()

    def read(self) -> None:
        self.context.load_cert_chain(self.directory / "cert.pem", self.directory / "key.pem")

    def answer(self, words: list[str]) -> Any:
        if words[:3] == ["CONFIG", "SET", "tls-cert-file"]:
            self.read()
        return super().answer(words)

    def get_request(self) -> tuple[socket.socket, Any]:
        plain, address = super().get_request()
        return self.context.wrap_socket(plain, server_side=True), address


def write(directory: Path, made: pki.Pki) -> None:
    """Write certificate and key as the role does."""
    directory.mkdir(exist_ok=True)
    host = made.hosts["h1"]
    for name, text in {"ca": made.ca, "cert": host.certificate, "key": host.key}.items():
        (directory / f"{name}.pem").write_text(text)


def test_server_with_expired_certificate_reloads_new_one(
    run_module: Call, directory: Path, tmp_path: Path
) -> None:
    names = {"h1": pki.Identity(("h1",), (HERE,))}
    long_ago = datetime.now(UTC) - pki.CERTIFICATE_LIFETIME - timedelta(days=2)
    write(directory / "tls", vaults.certificates(tmp_path / "pki", names, now=long_ago))
    fake = Encrypted(directory / "tls")
    fake.answers |= {"INFO": info(directory), "ACL LIST": ["user default off", "user worker on"]}
    new = pki.rotate(vaults.cluster_in(tmp_path / "pki"), names)
    write(directory / "tls", new)
    for _ in serve(fake):
        assert run_module(port=fake.port, ca=new.ca)["failed"] is False
        assert any(command.startswith("CONFIG SET tls-cert-file") for command in fake.received)
        other = vaults.certificates(tmp_path / "other", names).ca
        assert "is not the expected server" in run_module(port=fake.port, ca=other)["msg"]


def test_reports_expired_sentinel_certificate(run_module: Call, directory: Path, tmp_path: Path) -> None:
    names = {"h1": pki.Identity(("h1",), (HERE,))}
    long_ago = datetime.now(UTC) - pki.CERTIFICATE_LIFETIME - timedelta(days=2)
    write(directory / "tls", vaults.certificates(tmp_path / "pki", names, now=long_ago))
    server, sentinel = Encrypted(directory / "tls"), Encrypted(directory / "tls")
    new = pki.rotate(vaults.cluster_in(tmp_path / "pki"), names)
    write(directory / "tls", new)
    for _, _ in zip(serve(server), serve(sentinel), strict=True):
        assert run_module(sentinel, port=server.port, ca=new.ca, state="renewed")["expired"] is True
        sentinel.read()  # it was restarted
        assert run_module(sentinel, port=server.port, ca=new.ca, state="renewed")["expired"] is False


def test_updates_acl_users_in_running_server(run_module: Call, server: Fake) -> None:
    before, after = ["user default off", "user gone on"], ["user default off", "user worker on"]
    server.answers["ACL LIST"] = Turns([before, after])
    result = run_module()
    assert (result["changed"], result["updated"]) == (True, [f"users at port {server.port}"])
    assert "ACL SETUSER worker reset on #00 ~a* +get (~b* +set)" in server.received
    assert "ACL DELUSER gone" in server.received


def test_joins_acl_selector_into_one_argument() -> None:
    valkey_cluster = importlib.import_module("valkey_cluster")
    rules = ["on", "~a", "(~b", "+set", "+get)", "(~c", "+del)", "+ping"]
    assert valkey_cluster.join_selectors(rules) == ["on", "~a", "(~b +set +get)", "(~c +del)", "+ping"]


def test_master_is_ready_when_sentinel_agrees(run_module: Call, sentinel: Fake) -> None:
    result = run_module(sentinel)
    assert (result["failed"], result["changed"], result["master"]) == (False, False, HERE)


@pytest.mark.parametrize(
    ("question", "answer", "reason"),
    [
        ("SENTINEL MASTER results", state(THERE), f"server's master is {HERE}, and Sentinel's is {THERE}"),
        ("SENTINEL MASTER results", state(HERE, flags="failover_in_progress"), "a failover is in progress"),
        ("SENTINEL REPLICAS", [state(THERE)], f"does not know a replica at {ELSEWHERE} yet"),
        (
            "SENTINEL SENTINELS",
            [state(THERE), state(ELSEWHERE, flags="s_down,sentinel")],
            f"cannot reach a Sentinel at {ELSEWHERE}",
        ),
    ],
)
def test_waits_for_sentinel_to_settle(
    run_module: Call, sentinel: Fake, question: str, answer: Any, reason: str
) -> None:
    sentinel.answers[question] = answer
    assert reason in run_module(sentinel)["msg"]


def test_waits_for_replica_to_synchronize(
    run_module: Call, server: Fake, sentinel: Fake, directory: Path
) -> None:
    sentinel.answers["SENTINEL MASTER results"] = state(THERE)
    sentinel.answers["SENTINEL REPLICAS"] = [state(HERE), state(ELSEWHERE)]
    server.answers["INFO"] = info(directory, role="slave", master_host=THERE, master_link_status="down")
    assert f"has not synchronized with its master {THERE} yet" in run_module(sentinel)["msg"]
    server.answers["INFO"] = info(directory, role="slave", master_host=THERE, master_link_status="up")
    assert run_module(sentinel)["master"] == THERE


def test_waits_until_a_replica_can_be_promoted(
    run_module: Call, server: Fake, sentinel: Fake, directory: Path
) -> None:
    sentinel.answers["SENTINEL MASTER results"] = state(THERE)
    replica = {"role": "slave", "master_host": THERE, "master_link_status": "up", "slave_priority": "0"}
    server.answers["INFO"] = info(directory, **replica)
    assert "it cannot be promoted" in run_module(sentinel)["msg"]


def test_pauses_no_writes_until_sentinel_may_promote_a_replica(
    run_module: Call, server: Fake, sentinel: Fake
) -> None:
    replicas = "".join(f"slave{n}:ip={ip},offset=9,lag=0\r\n" for n, ip in enumerate((THERE, ELSEWHERE)))
    server.answers = {"INFO replication": f"master_repl_offset:9\r\n{replicas}", **server.answers}
    sentinel.answers["SENTINEL GET-MASTER-ADDR-BY-NAME"] = [HERE, 1]
    sentinel.answers["SENTINEL REPLICAS"] = [state(ip) | {"slave-priority": "0"} for ip in (THERE, ELSEWHERE)]
    assert "no replica that it may promote" in run_module(sentinel, state="replica")["msg"]
    assert not [command for command in server.received if command.startswith("CLIENT PAUSE")]


def test_resets_sentinel_to_forget_removed_host(run_module: Call, sentinel: Fake) -> None:
    three = [state(THERE), state(ELSEWHERE), state("127.0.0.9", flags="s_down")]
    sentinel.answers["SENTINEL SENTINELS"] = Turns([three, three[:2]])
    result = run_module(sentinel, timeout=120)
    assert (result["failed"], result["changed"]) == (False, True)
    assert "SENTINEL RESET results" in sentinel.received


def test_updates_quorum_of_running_sentinel(run_module: Call, sentinel: Fake) -> None:
    sentinel.answers["SENTINEL MASTER results"] = state(HERE, quorum="3")
    assert run_module(sentinel)["updated"] == ["quorum"]
    assert "SENTINEL SET results quorum 2" in sentinel.received


def test_falls_back_to_sentinel_conf_for_master(run_module: Call, directory: Path) -> None:
    stopped = Fake()
    stopped.server_close()
    assert run_module(stopped, state="query")["master"] == ""
    (directory / "sentinel" / "sentinel.conf").write_text(
        f"sentinel monitor results {THERE} 6379 2\nsentinel config-epoch results 7\n"
    )
    result = run_module(stopped, state="query")
    assert (result["master"], result["epoch"], result["data"]) == (THERE, 7, False)


def test_highest_epoch_wins(run_module: Call, sentinel: Fake, directory: Path) -> None:
    (directory / "valkey.conf").touch()
    other = Fake(THERE, sentinel.port)
    other.answers["SENTINEL MASTER results"] = {**state(ELSEWHERE), "config-epoch": "2"}
    for _ in serve(other):
        result = run_module(sentinel, state="query")
        assert (result["master"], result["epoch"], result["changed"]) == (ELSEWHERE, 2, False)


def test_former_master_without_data_waits_for_failover(run_module: Call, sentinel: Fake) -> None:
    assert "it has no data" in run_module(sentinel, state="query")["msg"]
    sentinel.answers["SENTINEL MASTER results"] = Turns([state(HERE), state(THERE)])
    assert run_module(sentinel, state="query", timeout=120)["master"] == THERE


def test_master_fails_over_after_replicas_catch_up(run_module: Call, server: Fake, sentinel: Fake) -> None:
    behind, equal = (
        f"master_repl_offset:9\r\nslave0:ip={THERE},offset={n},lag=0\r\nslave1:ip={ELSEWHERE},offset=9,lag=0\r\n"
        for n in (8, 9)
    )
    server.answers = {"INFO replication": Turns([behind, behind, equal]), **server.answers}
    server.answers["ROLE"] = Turns([["master"], ["slave", THERE, "1", "connected"]])
    sentinel.answers["SENTINEL GET-MASTER-ADDR-BY-NAME"] = Turns([[HERE, 1], [HERE, 1], [THERE, 1]])
    # The new master answers too, at its own address.
    other = Fake(THERE, server.port)
    other.answers["ROLE"] = ["master"]
    for _ in serve(other):
        result = run_module(sentinel, state="replica", timeout=120)
    assert (result["changed"], result["updated"], result["master"]) == (True, ["master"], THERE)
    acts = [
        command for command in server.received if command.startswith(("CLIENT PAUSE", "REPLICAOF", "CONFIG"))
    ]
    assert acts == [
        *("CLIENT PAUSE 10000 WRITE",) * 2,
        f"REPLICAOF {THERE} {server.port}",
        "CONFIG REWRITE",
    ]
    assert sentinel.received.count("SENTINEL FAILOVER results") == 1


def test_master_does_not_move_while_a_replica_is_missing(
    run_module: Call, server: Fake, sentinel: Fake
) -> None:
    replication = f"master_repl_offset:9\r\nslave0:ip={THERE},offset=9,lag=0\r\n"
    server.answers = {"INFO replication": replication, **server.answers}
    server.answers["ROLE"] = ["master"]
    sentinel.answers["SENTINEL GET-MASTER-ADDR-BY-NAME"] = [HERE, 1]
    assert f"a replica is not in sync: {ELSEWHERE}." in run_module(sentinel, state="replica")["msg"]
    assert "SENTINEL FAILOVER results" not in sentinel.received


def test_replica_needs_no_failover(run_module: Call, server: Fake, sentinel: Fake) -> None:
    sentinel.answers["SENTINEL GET-MASTER-ADDR-BY-NAME"] = [THERE, 1]
    server.answers["ROLE"] = ["slave", THERE, "1", "connected"]
    other = Fake(THERE, server.port)
    other.answers["ROLE"] = ["master"]
    for _ in serve(other):
        assert run_module(sentinel, state="replica")["changed"] is False
