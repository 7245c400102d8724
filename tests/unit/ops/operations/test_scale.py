"""Which worker nodes can change their size while they run, and when one has done so."""

from __future__ import annotations

from typing import Any

import pytest
from rich.console import Console

from clusterkit.ops.operations import scale
from clusterkit.ops.remote.models import NodeStatus
from clusterkit.runtime.errors import BadInputError


@pytest.mark.parametrize(
    ("node", "said", "next_step"),
    [
        ("cpuu", "Did you mean 'cpu'", ""),
        ("io", "the pool threads, whose size is fixed", "make cluster-up CLUSTER=test then replaces it"),
        ("one", "the pool solo, whose size is fixed", "add hosts or nodes"),
        ("own", "sizes itself, between 2 and 16", "change min and max"),
    ],
)
def test_a_node_that_cannot_be_resized_is_refused_before_anything_changes(
    inventory: Any, node: str, said: str, next_step: str
) -> None:
    inventory.nodes(
        "name: cpu, queues: [cpu]",
        "name: io, pool: threads, queues: [io]",
        "name: one, pool: solo, queues: [default]",
        "name: own, queues: [cpu], concurrency: {min: 2, max: 16}",
    )
    before = (inventory.directory / "group_vars/all.yml").read_text()
    with pytest.raises(BadInputError, match=said) as refused:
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
    ids=["all gone", "two still finish their tasks", "not told yet", "greenlets", "with a problem"],
)
def test_a_node_has_its_new_size_when_its_processes_have_it_too(
    pool: str, concurrency: int, processes: int, problem: str, done: bool
) -> None:
    found = NodeStatus("cpu@h1", pool, concurrency, ("cpu",), processes, 0, 0, 0, problem)
    sized = scale._sized(found, {"cpu@h1": 6}, 4)
    assert (sized.before, sized.done) == (6, done)
