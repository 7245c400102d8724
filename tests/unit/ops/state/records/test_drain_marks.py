"""Drain marks, and the cluster model without the worker nodes of drained hosts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.records import drain_marks

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory


@pytest.fixture
def cluster(inventory: Inventory) -> Cluster:
    """A cluster with two worker hosts that was brought up."""
    loaded = inventory.load()
    loaded.state_dir.mkdir(parents=True)
    return loaded


def test_nothing_is_drained_at_first(cluster: Cluster) -> None:
    assert drain_marks.without(cluster) is cluster


def test_a_drained_host_runs_no_worker_node_and_stays_in_every_group(cluster: Cluster) -> None:
    drain_marks.mark(cluster, "h2", "new disk")
    rest = drain_marks.without(cluster)
    assert {name for name, _ in rest.expected_nodes()} == {"cpu@h1", "io@h1"}
    assert rest.group("workers") == cluster.group("workers")
    assert {name for name, _ in cluster.expected_nodes()} == {"cpu@h1", "io@h1", "cpu@h2", "io@h2"}


def test_mark_records_who_when_and_why_and_is_not_overwritten(cluster: Cluster) -> None:
    first = drain_marks.mark(cluster, "h2", "new disk")
    assert drain_marks.mark(cluster, "h2", "another reason") == first
    assert drain_marks.marks(cluster) == (first,)
    assert str(first).startswith("h2 is drained since 20")
    assert str(first).endswith(f"by {first.who}: new disk")


def test_an_unmarked_host_works_again(cluster: Cluster) -> None:
    drain_marks.mark(cluster, "h1", "")
    drain_marks.mark(cluster, "h2", "")
    drain_marks.unmark(cluster, "h1")
    assert [mark.host for mark in drain_marks.marks(cluster)] == ["h2"]


def test_damaged_file_raises_instead_of_undraining(cluster: Cluster) -> None:
    (cluster.state_dir / "drained.json").write_text("{")
    with pytest.raises(PreflightError, match="which hosts are drained"):
        drain_marks.without(cluster)


def test_a_host_that_left_the_inventory_and_comes_back_is_not_drained(cluster: Cluster) -> None:
    drain_marks.mark(cluster, "h1", "")
    drain_marks.mark(cluster, "h2", "new disk")
    hosts = {name: host for name, host in cluster.hosts.items() if name != "h2"}
    drain_marks.forget_gone(cluster.model_copy(update={"hosts": hosts}))
    assert [mark.host for mark in drain_marks.marks(cluster)] == ["h1"]
