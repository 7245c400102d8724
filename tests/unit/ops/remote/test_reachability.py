"""When a connection uses SSH, and how long it waits. tests/cluster/test_bastion.py covers the tunnels."""

from __future__ import annotations

import contextlib
import select
import socket
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.model.existing import Existing
from clusterkit.ops.remote import reachability, tunnel
from clusterkit.ops.state.sharing import host_ssh

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory


def test_only_the_first_login_to_a_dead_host_outlasts_the_clients_timeout(
    inventory: Inventory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    login = tmp_path / "ssh"
    login.write_text('#!/bin/sh\n[ -e "$0.ran" ] && sleep 60\ntouch "$0.ran"\necho no route >&2\n')
    login.chmod(0o700)
    monkeypatch.setattr(host_ssh, "logins", lambda *_: {"h1": [str(login)]})
    monkeypatch.setattr(tunnel, "_RESTART_INTERVAL", 0)
    monkeypatch.setattr(reachability, "_LOGIN_TIMEOUT", 300)
    network, broker = reachability._Network(inventory.load()), ("192.0.2.1", 5671)
    network.gateways = {broker: ("h1",)}
    try:
        with pytest.raises(tunnel.TunnelError, match="no route"):
            network.forward(broker, 1)
        with pytest.raises(TimeoutError):  # the client needs its remaining time for the other brokers
            network.forward(broker, 1)
    finally:
        if process := network.tunnels()["h1"]._process:
            process.communicate()


def test_warns_instead_of_replacing_the_hook_of_another_library(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(*_: object) -> None: ...

    cluster = inventory.load()
    monkeypatch.setattr(socket.socket, "connect", connect)
    with pytest.warns(UserWarning, match="no SSH tunnel"):
        reachability._network(cluster)
    assert socket.socket.connect is connect


#: Logins that fail at once: nothing listens on port 1.
SSH = ["ssh", "-F", "none", "-p", "1", "127.0.0.1"]
THROUGH_BASTION = ["ssh", "-F", "none", "-o", "ProxyJump=127.0.0.1:1", "h1"]
#: Stands for a private address that exists on both the operator's network and the cluster's.
PRIVATE = "127.0.0.9"


@pytest.mark.component
@pytest.mark.parametrize(
    ("name", "login", "is_direct"),
    [
        pytest.param("localhost", SSH, False, id="localhost"),
        pytest.param("127.0.0.1", SSH, False, id="a loopback address"),
        pytest.param("localhost", THROUGH_BASTION, False, id="localhost behind a bastion"),
        pytest.param(PRIVATE, THROUGH_BASTION, False, id="a private address behind a bastion"),
        pytest.param(PRIVATE, SSH, True, id="no bastion"),
        pytest.param("localhost", None, True, id="this machine is the host"),
    ],
)
def test_the_operators_own_server_is_not_taken_for_the_clusters(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch, name: str, login: list[str] | None, is_direct: bool
) -> None:
    monkeypatch.setattr(host_ssh, "logins", lambda *_: {"h1": login, "h2": login} if login else {})
    if name == PRIVATE:
        monkeypatch.setattr(reachability, "_addresses", lambda _: {"10.0.0.9"})
    with socket.create_server((name, 0)) as own:
        port = own.getsockname()[1]
        existing = Existing(result_url=f"redis://user:password@{name}:{port}/0")
        cluster = inventory.load().model_copy(update={"existing": existing})
        with contextlib.suppress(PreflightError):
            reachability.check(cluster)
        reachability.needs_ssh(cluster, [(name, port)])
        with contextlib.suppress(tunnel.TunnelError):
            socket.create_connection((name, port), timeout=60).close()
        was_contacted = bool(select.select([own], [], [], 0)[0])
    for started in reachability._network(cluster).tunnels().values():
        if started._process:
            started._process.communicate()
    assert was_contacted == is_direct
