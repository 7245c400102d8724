"""Which worker nodes can be resized while running, and when a resize is complete."""

from __future__ import annotations

from typing import Any

import pytest
from rich.console import Console

from clusterkit.ops.health.models import NodeStatus
from clusterkit.ops.operations.scaling import scale
from clusterkit.runtime.errors import BadInputError


@pytest.mark.parametrize(
    ("node", "message", "next_step"),
    [
        ("cpuu", "Did you mean 'cpu'", ""),
        ("io", "the threads pool, which cannot be resized", "then run clusterkit up --cluster test"),
        ("one", "the solo pool, which cannot be resized", "add hosts or nodes"),
        ("own", "autoscales its concurrency between 2 and 16", "change min and max"),
    ],
)
def test_rejects_a_node_that_cannot_be_resized_without_changes(
    inventory: Any, node: str, message: str, next_step: str
) -> None:
    inventory.nodes(
        "name: cpu, queues: [cpu]",
        "name: io, pool: threads, queues: [io]",
        "name: one, pool: solo, queues: [default]",
        "name: own, queues: [cpu], concurrency: {min: 2, max: 16}",
    )
    before = (inventory.directory / "group_vars/all.yml").read_text()
    with pytest.raises(BadInputError, match=message) as refused:
        scale.scale(inventory.load(), node, 4, Console(quiet=True), timeout=0)
    assert next_step in refused.value.next_step
    assert (inventory.directory / "group_vars/all.yml").read_text() == before


@pytest.mark.parametrize(
    ("pool", "concurrency", "processes", "problem", "done"),
    [
        ("prefork", 4, 4, "", True),
        ("prefork", 4, 6, "", False),
        ("prefork", 6, 6, "", False),
        ("gevent", 4, 1, "", True),
        ("prefork", 4, 4, "does not answer", False),
    ],
    ids=["resized", "two processes still busy", "not applied yet", "greenlets", "unhealthy"],
)
def test_resize_is_complete_when_the_process_count_matches(
    pool: str, concurrency: int, processes: int, problem: str, done: bool
) -> None:
    found = NodeStatus("cpu@h1", pool, concurrency, ("cpu",), processes, 0, 0, 0, problem)
    sized = scale._sized(found, {"cpu@h1": 6}, 4)
    assert (sized.before, sized.done) == (6, done)
