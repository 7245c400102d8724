"""The recipe of the reference turns another Ansible inventory into a valid hosts.yml."""

from __future__ import annotations

import os
import re
import subprocess
from typing import TYPE_CHECKING

import yaml

from clusterkit.ops.inventory.model import GROUPS
from tests.support.harness import BIN, ROOT

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory


def test_recipe_drops_foreign_hosts_groups_and_variables(inventory: Inventory, tmp_path: Path) -> None:
    addresses = {f"vm{number}": f"10.0.0.{number}" for number in (1, 2, 3)}
    hosts = {name: {"ansible_host": address, "zone": "a"} for name, address in addresses.items()}
    cloud = {group: {"hosts": hosts} for group in GROUPS} | {"web": {"hosts": {"www": {"zone": "b"}}}}
    (tmp_path / "cloud.yml").write_text(yaml.safe_dump(cloud))
    page = (ROOT / "docs/reference/deployments.md").read_text()
    (recipe,) = re.findall(r"```sh\n(ansible-inventory[^`]+)", page)
    environment = os.environ | {"PATH": f"{BIN}:{os.environ['PATH']}", "ANSIBLE_HOME": str(tmp_path)}
    subprocess.run(["sh", "-c", recipe], cwd=tmp_path, env=environment, stdin=subprocess.DEVNULL, check=True)
    (tmp_path / "hosts.yml").replace(inventory.load().directory / "hosts.yml")
    assert {name: host.address for name, host in inventory.load().hosts.items()} == addresses
