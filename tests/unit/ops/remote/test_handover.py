"""Which new worker node takes over from which old one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from clusterkit.ops.remote import handover
from clusterkit.ops.remote.handover import Pair

QUEUES = '{"cpu": ["cpu", "default"], "io": ["io"]}'


def test_a_new_node_consumes_the_queues_of_its_inventory_name_in_either_slot() -> None:
    joining = [
        {"name": "worker-cpu.b", "replaces": "worker-cpu"},
        {"name": "worker-io", "replaces": "worker-io.b"},
    ]
    assert handover.pairs_of("h4", json.dumps(joining), QUEUES) == [
        Pair("cpu.b@h4", "cpu@h4", ("cpu", "default")),
        Pair("io@h4", "io.b@h4", ("io",)),
    ]


def test_without_the_operators_file_the_old_nodes_stay(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert handover.main([str(tmp_path / "operator.json"), "h4", "[]", QUEUES]) == 1
    assert "operator.json" in capsys.readouterr().err
