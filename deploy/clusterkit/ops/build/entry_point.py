"""Detect releases that were built before the runtime had an entry point, so that a rollback can run them."""

from __future__ import annotations

import tarfile
import zipfile
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


def is_in(state_dir: Path, release_id: str) -> bool:
    """Return whether a release has `clusterkit.runtime.entry`. Assume so if the release has no archive."""
    for archive in (state_dir / "builds").glob(f"{release_id}-cp*.tar"):
        with tarfile.open(archive) as tar:
            for member in tar:
                if member.name.startswith("clusterkit_runtime-") and (file := tar.extractfile(member)):
                    with zipfile.ZipFile(file) as wheel:
                        return "clusterkit/runtime/entry.py" in wheel.namelist()
    return True
