"""Deleting old release archives."""

from __future__ import annotations

import json
import os
from pathlib import Path

from clusterkit.ops.build.prune import prune


def test_keeps_the_last_deployed_releases_and_the_newest_builds(tmp_path: Path) -> None:
    def files(number: int) -> set[Path]:
        names = f"r{number}-cp311-x86_64.tar", f"r{number}-cp313-x86_64.tar", f"sources-{number}.json"
        return {tmp_path / name for name in names}

    for number in range(16):
        for file in files(number):
            file.write_text(json.dumps({"release": f"r{number}"}))
            os.utime(file, (number, number))
    prune(tmp_path, [f"r{number}" for number in (*range(12), 0, 11, 0)], "r1")  # ends with rollbacks
    assert set(tmp_path.iterdir()) == {file for number in (0, 1, *range(3, 12), 15) for file in files(number)}
