"""How long a connection waits for SSH. tests/cluster/test_bastion.py covers the tunnels themselves."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

import pytest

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
