"""Tests for choosing a fault's target. A drill that misses its target proves nothing."""

from __future__ import annotations

import random
from typing import Any
from unittest.mock import Mock, call

import pytest

from clusterkit.extras.drills.context import FaultContext, prefork_nodes, prefork_queue
from clusterkit.extras.drills.host_actions import ScriptRun

HOSTS = """\
brokers: {hosts: {h1: }}
results: {hosts: {h2: }}
workers: {hosts: {%s}}
schedulers: {hosts: {h1: }}
monitors: {hosts: {h1: }}
"""


@pytest.mark.parametrize(
    ("workers", "chosen"), [("h1: , h2: , h3: ", {"h3"}), ("h1: , h2: ", {"h1", "h2"})], ids=["one", "none"]
)
def test_prefers_worker_host_without_servers(inventory: Any, workers: str, chosen: set[str]) -> None:
    inventory.hosts(HOSTS % workers)
    nothing: Any = None
    chance = random.Random(1)  # noqa: S311 - chooses a host
    context = FaultContext(inventory.load(), "d", chance, nothing, nothing, nothing, print)
    assert {context.worker_host() for _ in range(50)} == chosen


def test_prefork_queue_has_only_prefork_consumers(inventory: Any) -> None:
    inventory.nodes("name: cpu, queues: [default, cpu]", "name: io, pool: threads, queues: [default, io]")
    cluster = inventory.load()
    assert prefork_queue(cluster) == "cpu"
    assert {node.name for _, node in prefork_nodes(cluster)} == {"cpu"}
    inventory.nodes("name: io, pool: threads, queues: [default, io, cpu]")
    assert prefork_queue(inventory.load()) is None


def test_undoes_an_interrupted_fault_and_records_the_hosts_times() -> None:
    nothing: Any = None
    hosts = Mock()
    hosts.run.return_value, hosts.undo.return_value = ScriptRun(1, 2, {}), ScriptRun(3, 4, {})
    context = FaultContext(nothing, "d", nothing, hosts, nothing, nothing, print)
    with pytest.raises(KeyboardInterrupt), context.injected("cut", "h1", undo="join"):
        raise KeyboardInterrupt
    assert hosts.mock_calls == [call.run({"h1": "cut"}, {"h1": "join"}), call.undo({"h1": "join"})]
    assert (context.start, context.end) == (1, 4)
