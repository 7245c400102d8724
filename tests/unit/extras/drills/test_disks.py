"""The scripts of the disk-full faults, run on a real tmpfs."""

from __future__ import annotations

import errno
import subprocess
from pathlib import Path

import pytest

from clusterkit.extras.drills import disks
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.inventory.model import Cluster
from tests.support.harness import ROOT


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    """A local cluster with a result store's directory, and a supervisorctl that logs its arguments."""
    (tmp_path / "valkey").mkdir(mode=0o700)
    (tmp_path / "valkey" / "results").write_text("before")
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "supervisorctl").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/calls\n')
    (tmp_path / "bin" / "supervisorctl").chmod(0o755)
    return load("local", ROOT).model_copy(update={"home": tmp_path})


def run(script: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
    assert not any(mark in script for mark in ("{{", "{%", "{#")), "Ansible would treat it as a template"
    return subprocess.run(["/bin/sh", "-c", script], capture_output=True, text=True, check=check)


def test_a_shared_filesystem_is_never_filled(cluster: Cluster, tmp_path: Path) -> None:
    scripts = disks._Scripts(cluster, "results")
    refused = run(scripts.fill(), check=False)
    assert refused.returncode
    assert "is not on the drill's tmpfs" in refused.stderr
    run(scripts.free())
    run(scripts.unmount())
    assert [path.name for path in (tmp_path / "valkey").iterdir()] == ["results"]
    assert not (tmp_path / "calls").exists()


@pytest.mark.component
def test_writes_fail_while_the_disk_is_full_and_data_is_kept(cluster: Cluster, tmp_path: Path) -> None:
    if why := disks.obstacle(cluster):
        pytest.skip(why)
    scripts, data = disks._Scripts(cluster, "results"), tmp_path / "valkey"
    try:
        run(scripts.mount())
        assert (data / "results").read_text() == "before"
        run(scripts.fill())
        with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
            (data / "more").write_text("while full")
        run(scripts.free())
        (data / "more").write_text("after")
    finally:
        run(scripts.unmount())
    assert not data.is_mount()
    assert data.stat().st_mode & 0o777 == 0o700
    assert {path.name: path.read_text() for path in data.iterdir()} == {"results": "before", "more": "after"}
    assert (tmp_path / "calls").read_text().splitlines() == ["stop valkey", "start valkey"] * 2
