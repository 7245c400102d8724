"""Installs packages that are too large or too rarely needed for the development environment."""

import functools
import subprocess
import sys
from pathlib import Path

_ROOT = Path(__file__).parents[3]


@functools.cache
def installed(name: str) -> Path:
    """Return a folder for `$PYTHONPATH` with the packages of `requirements/NAME.txt`."""
    folder = _ROOT / ".cluster" / f".{name}"
    install = [Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", "--require-hashes"]
    options = ["--python", sys.executable, "--target", folder, "--cache-dir", _ROOT / ".venv" / "cache"]
    subprocess.run([*install, *options, "-r", _ROOT / "requirements" / f"{name}.txt"], check=True)
    return folder
