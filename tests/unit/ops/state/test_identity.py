"""Hosts, a private cluster's home and the state accept only the checkout and inventory they came from."""

from __future__ import annotations

import shutil
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import loader
from clusterkit.ops.state import identity
from clusterkit.ops.state.credentials import pki, secrets
from clusterkit.ops.state.lock import cluster_lock
from tests.support.inputs import vaults
from tests.unit.ops.inventory.test_inventory import ONE_HOST, PRIVATE

if TYPE_CHECKING:
    from pathlib import Path

    from tests.unit.ops.conftest import Inventory

HOSTS = {"h1": pki.Identity(("h1",))}


def test_hosts_are_accepted_at_every_step_of_a_ca_rotation_and_if_they_missed_it(
    inventory: Inventory, tmp_path: Path
) -> None:
    cluster = vaults.writable(inventory.load())
    deployed = {"blank": "", "before": pki.ensure(cluster, HOSTS).ca.replace("\n", "\r\n")}
    identity.check_hosts(cluster, deployed)
    kept = pki.rotate(cluster, HOSTS, ca=True)
    while kept.step != "settled":
        deployed[kept.step] = kept.ca
        kept = pki.advance(cluster, HOSTS, kept)
        identity.check_hosts(cluster, deployed)
    with pytest.raises(PreflightError) as refused:
        identity.check_hosts(
            cluster, {**deployed, "foreign": vaults.certificates(tmp_path / "other", HOSTS).ca}
        )
    assert [str(problem).partition(":")[0] for problem in refused.value.problems] == ["foreign"]


def test_a_checkout_that_was_moved_keeps_its_state(
    inventory: Inventory, tmp_path_factory: pytest.TempPathFactory
) -> None:
    cluster = inventory.load()
    with cluster_lock(cluster):
        secrets.of(cluster)
    root = shutil.copytree(inventory.root, tmp_path_factory.mktemp("moved") / "kit")
    identity.check_inventory(loader.load("test", root))
    with pytest.raises(PreflightError, match="was deployed from the inventory"):
        identity.check_inventory(loader.load(inventory.directory, root))


def test_a_private_home_outside_the_checkout_is_refused_to_other_state(inventory: Inventory) -> None:
    inventory.hosts(ONE_HOST)
    inventory.settings(**PRIVATE)
    cluster = inventory.load().model_copy(update={"home": inventory.root / "shared"})
    cookie = cluster.home / "rabbitmq" / ".erlang.cookie"
    cookie.parent.mkdir(parents=True)
    cookie.write_text(secrets.of(cluster).erlang_cookie)
    with cluster_lock(cluster):
        pass
    shutil.rmtree(cluster.state_dir)
    with pytest.raises(PreflightError, match="another checkout"), cluster_lock(cluster):
        pass
