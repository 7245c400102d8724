"""A node exits if it cannot start, so that a deployment can report the cause at once."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from tests.support.clusters.workers import ENTRY, Workers
from tests.support.harness import LocalCluster

pytestmark = pytest.mark.live_services()


def test_a_node_exits_after_three_refused_declarations(cluster: LocalCluster, tmp_path: Path) -> None:
    with closing(Workers(cluster, "default", tmp_path, "refusedapp")) as workers:
        name = workers.launch(ENTRY, "--concurrency", "1", CLUSTERKIT_APP="refusedapp:app")
        workers.join(name)
        log = workers.log(name)
        assert workers.nodes[name].returncode == 1
    assert log.count("Connection to broker lost") == 2
    assert "PreconditionFailed: Queue.declare" in log.partition("Unrecoverable error")[2]
