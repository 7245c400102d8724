"""Renamed inventory keys and values keep working, with a warning."""

from __future__ import annotations

from typing import TYPE_CHECKING

from clusterkit.ops.cli import options
from clusterkit.ops.state import inventory_edit

if TYPE_CHECKING:
    import pytest

    from tests.unit.ops.conftest import Inventory

FILE = "deploy/clusters/test/group_vars/all.yml"
NODE = "name: n, queues: [cpu, io, default]"
WARNING = f"{FILE}:5: worker_nodes[0].most_wait: is deprecated: rename it to `max_wait`"


def test_old_key_is_equivalent_to_the_new_one_and_warns_once(inventory: Inventory) -> None:
    inventory.nodes(f"{NODE}, max_wait: 0.5")
    new = inventory.load()
    inventory.nodes(f"{NODE}, most_wait: 0.5")
    old = inventory.load()
    assert old.worker_nodes[0].max_wait == 0.5
    assert old.to_ansible() == new.to_ansible()
    assert (old.warnings, new.warnings) == ((WARNING,), ())


def test_old_and_new_key_together_are_an_error(inventory: Inventory) -> None:
    inventory.nodes(f"{NODE}, max_wait: 0.5, most_wait: 0.5")
    [problem] = inventory.problems
    assert problem.startswith("group_vars/all.yml:5: worker_nodes[0].most_wait: ")
    assert problem.endswith("is the old name of `max_wait`, which is also set: remove `most_wait`")


def test_invalid_value_of_an_old_key_is_reported_at_its_line(inventory: Inventory) -> None:
    inventory.nodes(f"{NODE},\n      most_wait: 5")
    [problem] = inventory.problems
    assert problem.startswith("group_vars/all.yml:6: worker_nodes[0].max_wait: must be at most 1")


def test_old_profile_name_is_equivalent_to_the_new_one_and_warns_once(inventory: Inventory) -> None:
    new = inventory.load()
    inventory.settings(queues="queues: {default: {profile: default}, cpu: {}, io: {profile: latency}}")
    old = inventory.load()
    assert old.to_ansible() == new.to_ansible()
    assert old.warnings == (f"{FILE}:3: queues.io.profile: `latency` is deprecated: rename it to `default`",)


def test_hosts_get_the_profile_name_that_older_releases_accept(inventory: Inventory) -> None:
    assert {node["profile"] for node in inventory.load().to_ansible()["worker_nodes"]} == {"latency"}


def test_editing_a_node_keeps_its_old_key(inventory: Inventory) -> None:
    inventory.nodes(f"{NODE}, most_wait: 0.5")
    [node] = inventory_edit.set_of_node(inventory.load(), "n", "concurrency", 3).worker_nodes
    assert (node.concurrency, node.max_wait) == (3, 0.5)
    assert inventory.load().warnings == (WARNING,)


def test_warning_goes_to_stderr_only(inventory: Inventory, capsys: pytest.CaptureFixture[str]) -> None:
    inventory.nodes(f"{NODE}, most_wait: 0.5")
    options.load(str(inventory.directory))
    printed = capsys.readouterr()
    assert printed.out == ""
    assert printed.err.count("most_wait: is deprecated") == 1
