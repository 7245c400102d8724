"""Deleting old release archives."""

from __future__ import annotations

import json
import os
import tarfile
from pathlib import Path

from clusterkit.ops.build.prune import prune
from clusterkit.ops.state.sharing import layer


def test_keeps_the_last_deployed_releases_and_the_newest_builds_with_their_wheels(tmp_path: Path) -> None:
    def files(number: int) -> set[Path]:
        """Write a release, which shares one of its wheels with the next one."""
        wheels = [layer.store(tmp_path, [str(wheel)], Path.touch) for wheel in (number, number + 1)]
        archives = {tmp_path / f"r{number}-{target}-x86_64.tar" for target in ("cp311", "cp313")}
        for archive, wheel in zip(sorted(archives), wheels, strict=True):
            with tarfile.open(archive, "w") as tar:
                layer.link(tar, "library.whl", wheel)
            os.utime(archive, (number, number))
        (key := tmp_path / f"sources-{number}.json").write_text(json.dumps({"release": f"r{number}"}))
        return {
            key,
            *archives,
            *(tmp_path / f"{wheel}{suffix}" for wheel in wheels for suffix in ("", ".json")),
        }

    written = [files(number) for number in range(16)]
    prune(tmp_path, [f"r{number}" for number in (*range(12), 0, 11, 0)], "r1")  # ends with rollbacks
    kept = {file for number in (0, 1, *range(3, 12), 15) for file in written[number]}
    assert set(filter(Path.is_file, tmp_path.rglob("*"))) == kept


def test_a_damaged_archive_counts_as_missing_and_stops_no_build(tmp_path: Path) -> None:
    (archive := tmp_path / "r1-cp311-x86_64.tar").write_text("damaged")
    prune(tmp_path, ["r1"], "r2")
    assert not layer.is_complete(archive)
