"""A rollback recognizes releases whose runtime has no entry point."""

from __future__ import annotations

import tarfile
import zipfile
from pathlib import Path

import pytest

from clusterkit.ops.build import entry_point


@pytest.mark.parametrize("module", ["entry", "app"])
def test_looks_for_the_entry_point_in_the_runtime_wheel(tmp_path: Path, module: str) -> None:
    wheel = tmp_path / "clusterkit_runtime-0.3.0-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as content:
        content.writestr(f"clusterkit/runtime/{module}.py", "")
    (tmp_path / "builds").mkdir()
    with tarfile.open(tmp_path / "builds/r1-cp313-x86_64.tar", "w") as archive:
        archive.add(wheel, wheel.name)
    assert entry_point.is_in(tmp_path, "r1") is (module == "entry")
