"""What `host stop` refuses before it contacts a host, and the guide's playbook."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from rich.console import Console

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.resources import KIT
from clusterkit.ops.operations.scaling import maintenance
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def test_refuses_to_stop_the_only_servers(inventory: Inventory) -> None:
    with pytest.raises(PreflightError) as refusal:
        maintenance.stop(inventory.load(), "h1", Console(quiet=True))
    assert list(refusal.value.problems) == ["it has the only broker", "it has the only result store"]
    assert "--force" in refusal.value.next_step


def test_refuses_a_pattern_of_hosts(inventory: Inventory) -> None:
    with pytest.raises(BadInputError, match="has no host 'all'"):
        maintenance.stop(inventory.load(), "all", Console(quiet=True), force=True)


def test_the_guide_shows_the_tested_playbook() -> None:
    playbook = (KIT / "ansible/examples/patch-hosts.yml").read_text()
    assert playbook in (KIT / "docs/howto/patch-hosts.md").read_text()
