"""Two operators at different addresses, and their plans, on a lab of one host."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import BIN, ENVIRONMENT, ROOT, WAIT_TIMEOUT
from tests.support.lab.bastion import without_forwarding
from tests.support.lab.labcluster import LAB, LabCluster, new_lab

pytestmark = [pytest.mark.long, pytest.mark.alone]
SETTINGS = "celery_app: media\napp_source: tests/apps/media\n"


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    """A cluster with derived queues, deployed from the lab's gateway address after a plan."""
    with pytest.MonkeyPatch.context() as patch, new_lab(f"{LAB}-operators", 1) as lab:
        patch.setitem(ENVIRONMENT, "CLUSTERKIT_VAULT_PASSWORD", "the operators' password")
        lab.variables.write_text(SETTINGS)
        assert lab.plan() >= {"add host h1", "add broker rabbitmq", "add service proxy", "add queue mail"}
        assert lab.on("h1", "find /opt /etc /var/lib -name '*clusterkit*'") == ""
        assert not (lab.directory / "vault.yml").exists()
        lab.up()
        yield lab


@contextlib.contextmanager
def connecting_from(lab: LabCluster, address: str) -> Iterator[None]:
    """Give this machine a second address on the lab's bridge, and use it for connections to the host."""

    def ip(*words: str) -> bytes:
        return subprocess.run(["ip", "-json", *words], capture_output=True, check=True).stdout

    def close_ssh_connections() -> None:
        sshd = lab.on("h1", "systemctl show --value --property MainPID ssh").strip()
        for session in lab.on("h1", f"pgrep --parent {sshd}", code=None).split():
            lab.on("h1", f"kill $(pgrep --parent {session}) {session}", code=None)

    host = lab.model.hosts["h1"].address
    bridge = json.loads(ip("route", "get", host))[0]["dev"]
    ip("address", "replace", f"{address}/32", "dev", bridge)  # removed with the lab
    ip("route", "add", host, "dev", bridge, "src", address)
    try:
        close_ssh_connections()
        yield
    finally:
        ip("route", "delete", host, "dev", bridge)
        close_ssh_connections()


def test_plan_from_a_fresh_clone_is_empty(lab: LabCluster, tmp_path: Path) -> None:
    for folder in (lab.directory, ROOT / "tests/apps/media", lab.home / "lab"):  # the last has the SSH key
        shutil.copytree(folder, tmp_path / folder.relative_to(ROOT))
    command = [str(BIN / "clusterkit"), "cluster", "plan", "--cluster", lab.name]
    done = subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.startswith("no changes")


@pytest.mark.skipif(os.geteuid() != 0, reason="a second address needs root")
def test_no_operator_locks_out_another(lab: LabCluster) -> None:
    first, second = lab.gateway, str(ipaddress.ip_address(lab.gateway) + 250)
    broker, settings = (lab.model.hosts["h1"].address, lab.model.ports.amqp), lab.variables.read_text()
    with connecting_from(lab, second):
        lab.make("cluster-status")  # through SSH
        with without_forwarding(lab, "h1"):
            for target in ("cluster-status", "cluster-release"):
                assert "forbids TCP forwarding" in lab.make(target, code=4).stderr
            lab.up()
    for source in (first, second):
        socket.create_connection(broker, WAIT_TIMEOUT, (source, 0)).close()

    lab.variables.write_text(f"{settings}operator_networks: [{first}]\n")
    with connecting_from(lab, second), without_forwarding(lab, "h1"):
        assert "forbids TCP forwarding" in lab.make("cluster-up", code=4).stderr
    assert lab.plan() == {"change firewall rules"}
    lab.up()
    with pytest.raises(TimeoutError):
        socket.create_connection(broker, 2, (second, 0))


def test_plan_predicts_restarts_and_writes_nothing(lab: LabCluster) -> None:
    def state() -> tuple[str, bytes]:
        places = "/var/lib/clusterkit-state /etc/clusterkit /etc/systemd/system /opt/clusterkit/releases"
        return lab.on("h1", f"find {places} -printf '%p %C@\\n'"), (lab.directory / "vault.yml").read_bytes()

    def pids() -> list[str]:
        return lab.on("h1", "systemctl show -P MainPID clusterkit-rabbitmq clusterkit-valkey").split()

    lab.variables.write_text(f"{SETTINGS}log_level: WARNING\nproducers: [{{name: shop}}]\n")
    lab.on("h1", f"systemctl stop clusterkit-proxy; nft flush table inet clusterkit_{lab.name}")
    before, (broker, store) = state(), pids()
    planned = lab.plan()
    assert (state(), pids()) == (before, [broker, store])
    assert planned >= {"restart broker rabbitmq", "replace worker node default"}
    assert planned >= {"start service proxy", "change firewall rules"}
    assert "restart result store valkey" not in planned
    lab.up()
    assert set(pids()) & {broker, store} == {store}
    assert lab.plan(differs=False) == set()
