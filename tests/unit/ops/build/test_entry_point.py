"""A rollback recognizes releases whose runtime has no entry point."""

from __future__ import annotations

import tarfile
import zipfile
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from clusterkit.ops.build import entry_point
from clusterkit.ops.common.errors import ReleaseError

if TYPE_CHECKING:
    from tests.unit.ops.conftest import Inventory


def write_release(state_dir: Path, module: str, name: str = "clusterkit_runtime") -> None:
    """Write the archive of release r1, whose runtime has only ``module``."""
    (state_dir / "builds").mkdir(parents=True, exist_ok=True)
    wheel = state_dir / f"{name}-0.3.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as content:
        content.writestr(f"clusterkit/runtime/{module}.py", "")
    with tarfile.open(state_dir / "builds/r1-cp313-x86_64.tar", "w") as archive:
        archive.add(wheel, wheel.name)


@pytest.mark.parametrize("module", ["entry", "app"])
@pytest.mark.parametrize("name", ["clusterkit_runtime", "celery_clusterkit_runtime"])
def test_looks_for_the_entry_point_in_the_runtime_wheel(tmp_path: Path, module: str, name: str) -> None:
    write_release(tmp_path, module, name)
    assert entry_point.is_in(tmp_path, "r1") is (module == "entry")


@pytest.mark.parametrize("line", ["serializers: [msgpack]", "result_backend: app", "beat_scheduler: app"])
def test_refuses_an_old_release_that_would_ignore_a_key(inventory: Inventory, line: str) -> None:
    plain, key = inventory.load(), line.partition(":")[0]
    inventory.settings(**{key: line})
    write_release(plain.state_dir, "entry")
    entry_point.check_keys(inventory.load(), "r1")
    write_release(plain.state_dir, "app")
    entry_point.check_keys(plain, "r1")
    with pytest.raises(ReleaseError, match=f"does not support {key}\n"):
        entry_point.check_keys(inventory.load(), "r1")


def test_refuses_an_old_release_for_the_asyncio_pool(inventory: Inventory) -> None:
    inventory.nodes("name: n, pool: asyncio")
    cluster = inventory.load()
    write_release(cluster.state_dir, "base/asyncio_pool")
    entry_point.check_keys(cluster, "r1")
    write_release(cluster.state_dir, "entry")
    with pytest.raises(ReleaseError, match="has no asyncio pool"):
        entry_point.check_keys(cluster, "r1")


@pytest.mark.parametrize(("module", "expected"), [("base/watchdog", True), ("app", False)])
def test_looks_for_the_watchdog_in_the_runtime_wheel(tmp_path: Path, module: str, expected: bool) -> None:
    write_release(tmp_path, module)
    assert entry_point.has_watchdog(tmp_path, "r1") is expected
