"""After each fault, the status's first finding names the cause, and following its advice restores health.

`test_remedies.py` has the entries that a single command ends. The output lists every status that was taken.
"""

# ruff: noqa: T201 - pytest shows the output of a failed test

from __future__ import annotations

import time
from typing import Any

import pytest

from clusterkit.ops.health import checks
from clusterkit.ops.state.records import configurations
from tests.support.harness import eventually
from tests.support.lab import repairs
from tests.support.lab.labcluster import LabCluster

pytestmark = pytest.mark.long
Finding = dict[str, Any]


def findings(cluster: LabCluster, deadline: float = 5) -> list[Finding]:
    status = checks.status_of(configurations.as_deployed(cluster.model), deadline=deadline)
    print(time.strftime("%T"), "\n  ".join(map(str, status.findings)) or "healthy", flush=True)
    listed: list[Finding] = status.to_json()["findings"]
    return listed


def problems(cluster: LabCluster, deadline: float = 5) -> list[Finding]:
    return [finding for finding in findings(cluster, deadline) if finding["severity"] == "problem"]


def first(cluster: LabCluster, name: str, text: str = "") -> Finding:
    """Wait until the first problem has the ID ``name`` and contains ``text``, and return it."""

    def matches() -> list[Finding]:
        return [each for each in problems(cluster)[:1] if each["id"] == name and text in each["what"]]

    finding: Finding = eventually(matches, what=f"{name} is the first problem", every=1)[0]
    return finding


def test_a_blocked_port(cluster: LabCluster) -> None:
    rules = (
        "add table inet fault; add chain inet fault input { type filter hook input priority -10; };"
        f" add rule inet fault input tcp dport {cluster.model.ports.amqp} ct state new drop"
    )
    with cluster.changed("h2", f"nft '{rules}'", "nft delete table inet fault"):
        assert first(cluster, "port-closed", f"port {cluster.model.ports.amqp}")["subject"] == "rabbitmq@h2"
    cluster.healthy()


def test_a_file_system_without_inodes(cluster: LabCluster) -> None:
    fill = (
        "mount -o remount,nr_inodes=1000 /tmp && mkdir /tmp/many && touch $(seq -f /tmp/many/%g 1000); true"
    )
    with cluster.changed("h2", fill, "rm -r /tmp/many; mount -o remount,nr_inodes=1m /tmp"):
        assert first(cluster, "inodes-exhausted", "in /tmp")["subject"] == "h2"
    cluster.healthy()


def test_a_port_that_another_program_has_taken(cluster: LabCluster) -> None:
    port = cluster.model.ports.sentinel
    other = (
        f"python3 -c 'import socket, time; server = socket.create_server((\"\", {port})); time.sleep(600)'"
    )
    take = (
        f"systemctl stop clusterkit-valkey-sentinel && systemd-run --unit other {other}"
        f" && until ss -ltnp sport = :{port} | grep -q python; do sleep 0.1; done"
        " && systemctl start clusterkit-valkey-sentinel"
    )
    with cluster.changed("h2", take, "systemctl stop other"):
        finding = first(cluster, "service-down", "Address already in use")
    repairs.run(finding["remedy"]["arguments"])
    cluster.healthy()
