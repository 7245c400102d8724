"""The keys `extends` and `min_clusterkit_version`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from clusterkit.ops.operations.recovery import backup, restoration
from clusterkit.ops.state.records import inventory_edit
from clusterkit.runtime import __version__
from tests.unit.ops.conftest import SETTINGS, Inventory
from tests.unit.ops.operations.recovery.test_backup import BACKUP


def extend(inventory: Inventory, shared: str = "", own: str = "") -> None:
    inventory.write(SETTINGS + shared, "../shared.yml")
    inventory.write(f"extends: ../shared.yml\n{own}")


def test_own_keys_replace_shared_keys_and_variables_are_merged(inventory: Inventory) -> None:
    extend(
        inventory,
        "environment: {A: shared, B: shared, C: shared}\nsystem_packages: [ffmpeg]\n",
        "environment: {B: own}\nsecrets: {C: {variable: C}}\nsystem_packages: [libpq5]\n",
    )
    cluster = inventory.load()
    assert (cluster.celery_app, cluster.system_packages) == ("tasks.app:app", ("libpq5",))
    assert (cluster.environment, list(cluster.secrets)) == ({"A": "shared", "B": "own"}, ["C"])


@pytest.mark.parametrize(
    ("shared", "own", "problem"),
    [
        ("stop_timout: 1", "", "deploy/clusters/shared.yml:7: stop_timout: unknown key"),
        ("stop_timeout: 1", "stop_timeout: 0", "group_vars/all.yml:2: stop_timeout:"),
        ("environment: {A: 1}", "environment: {B: b}", "deploy/clusters/shared.yml:7: environment.A:"),
        ("ansible_user: me", "", "deploy/clusters/shared.yml:7: ansible_user: has no effect"),
        ("extends: ../more.yml", "", "deploy/clusters/shared.yml:7: extends: has no effect"),
        ("", "min_clusterkit_version: 0.10", "group_vars/all.yml:2: min_clusterkit_version: must be a"),
    ],
)
def test_a_problem_names_its_file_and_line(inventory: Inventory, shared: str, own: str, problem: str) -> None:
    extend(inventory, shared, own)
    [found] = inventory.problems
    assert found.startswith(problem)


@pytest.mark.parametrize(
    ("name", "problem"),
    [("../absent.yml", "absent.yml: cannot be read"), ("../../x.yml", "beside the"), ("[a]", "beside the")],
)
def test_rejects_a_missing_or_misplaced_shared_file(inventory: Inventory, name: str, problem: str) -> None:
    inventory.write(f"extends: {name}")
    [found] = inventory.problems
    assert problem in found


def test_an_old_kit_reports_its_version_instead_of_unknown_keys(inventory: Inventory) -> None:
    extend(inventory, f"min_clusterkit_version: {__version__}")
    assert inventory.load().min_clusterkit_version == __version__
    extend(inventory, "min_clusterkit_version: 100.0.0rc1", "new_key: 1")
    [found] = inventory.problems
    assert found.endswith(f"needs clusterkit 100.0.0rc1 or later, but this is {__version__}")


def test_a_changed_shared_file_is_deployed(inventory: Inventory) -> None:
    extend(inventory)
    assert inventory.load().hooks.steps() == []
    extend(inventory, "hooks: {before_release: [migrate]}")
    assert inventory.load().hooks.before_release == ("migrate",)


def test_a_command_edits_a_copy_of_the_shared_nodes(inventory: Inventory) -> None:
    extend(inventory)
    before = inventory.load().worker_nodes
    for size in (3, 5):
        changed = inventory_edit.set_of_node(inventory.load(), "cpu", "concurrency", size).worker_nodes
        assert (changed[0].concurrency, changed[1:]) == (size, before[1:])
    assert (inventory.directory.parent / "shared.yml").read_text() == SETTINGS


def test_a_restore_moves_a_changed_shared_file_aside(inventory: Inventory) -> None:
    extend(inventory, "app_source: ../../..")
    directory, file = inventory.directory, inventory.directory.parent / "shared.yml"
    content = replace(BACKUP, inventory=backup.files_in(directory), shared={file.name: file.read_bytes()})
    content = backup.Backup.from_bytes(content.to_bytes(), file)
    file.write_text("changed")
    cluster = restoration.load_cluster(content, inventory.root, directory)
    assert restoration.conflicts(content, cluster, directory) == [file]
    assert restoration.conflicts(content, cluster, directory, keep_inventory=True) == []
    aside = restoration.restore_files(content, cluster, directory, keep_inventory=False)
    assert aside
    assert (aside / "shared.yml").read_text() == "changed"
    assert inventory.load().app == cluster.app
