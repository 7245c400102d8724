"""Installs scikit-learn, pandas and Dask, which are too large for the development environment."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

_ROOT = Path(__file__).parents[3]


def installed() -> Path:
    """Return a folder for `$PYTHONPATH` with the packages of `requirements/compute.txt`."""
    folder = _ROOT / ".cluster" / ".compute"
    install = [Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", "--require-hashes"]
    options = ["--python", sys.executable, "--target", folder, "--cache-dir", _ROOT / ".venv" / "cache"]
    subprocess.run([*install, *options, "-r", _ROOT / "requirements" / "compute.txt"], check=True)
    return folder
