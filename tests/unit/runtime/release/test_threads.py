"""The default number of BLAS threads of a node's processes."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from clusterkit.runtime.release import launch
from clusterkit.runtime.util import capacity


@pytest.mark.parametrize(
    ("options", "size", "own", "expected"),
    [
        ("--pool prefork", 4, None, "2"),
        ("--pool prefork", 16, None, "1"),
        ("--pool prefork", {"min": 1, "max": 2}, None, "4"),
        ("--pool prefork", 4, "8", "8"),
        ("--pool prefork --concurrency 8 --concurrency=2", None, None, "4"),
        ("--pool prefork --concurrency 8 -c 1", None, None, "8"),
        ("--pool prefork", "invalid", None, None),
        ("--pool gevent", 100, None, None),
        ("--loglevel INFO", None, None, None),
    ],
)
def test_prefork_processes_share_the_cores(  # noqa: PLR0913, PLR0917
    options: str,
    size: Any,
    own: str | None,
    expected: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "environ", {launch.THREADS: own} if own else {})
    monkeypatch.setattr(capacity, "cores_of", lambda _: 8)
    if size:
        (tmp_path / "size").write_text(json.dumps({"concurrency": size}))
        os.environ["CLUSTERKIT_NODE_FILE"] = str(tmp_path / "size")
    launch._share_cores(options.split())
    assert os.environ.get(launch.THREADS) == expected
