"""The progress hint for Ansible tasks that stop services."""

from __future__ import annotations

from pathlib import Path

from clusterkit.ops.inventory import loader
from clusterkit.ops.remote import stopping

CLUSTER = loader.load("example", Path(__file__).resolve().parents[4])
NODE = CLUSTER.worker_nodes[0]
LIMIT = CLUSTER.stop_timeout_of(NODE)


def test_names_the_services_and_the_longest_stop_timeout() -> None:
    hint = stopping.hint(CLUSTER, [f"worker-{NODE.name}.b", "flower"])
    assert hint == (
        f"stopping: worker-{NODE.name}.b, flower; worker nodes first finish their running tasks,"
        f" {LIMIT} s at most; to see what is left, run `clusterkit status --cluster example`"
    )


def test_omits_the_timeout_for_services_not_in_the_inventory() -> None:
    assert "at most" not in stopping.hint(CLUSTER, ["rabbitmq", "worker-forgotten"])


def test_hint_is_empty_without_services() -> None:
    assert stopping.hint(CLUSTER, []) == ""
