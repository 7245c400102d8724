"""Loads CPython's concurrent.futures tests, from the interpreter or from Debian's package."""

from __future__ import annotations

import importlib
import os
import sys
import time
from pathlib import Path
from types import ModuleType

import test  # type: ignore[import-not-found] # mypy has no stubs for this package

_PARTS = ("wait", "as_completed", "shutdown", "process_pool")
_HELPERS = ("executor", "util")
PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
#: Where `tests/run.py` unpacks the package. A worker runs a copy of this module, and gets the variable.
UNPACKED = Path(os.environ.get("CPYTHON_TESTS") or Path(__file__).parents[3] / ".cluster" / ".cpython")


def modules() -> dict[str, ModuleType]:
    """Return the module of each test group.

    Raises:
        ModuleNotFoundError: the tests are not installed.
    """
    if (folder := UNPACKED / "usr/lib" / PYTHON / "test").is_dir() and str(folder) not in test.__path__:
        test.__path__.append(str(folder))
    name = "test.test_concurrent_futures"
    parts = {part: importlib.import_module(f"{name}.test_{part}") for part in _PARTS}
    return parts | {helper: importlib.import_module(f"{name}.{helper}") for helper in _HELPERS}


def wait_for(file: str, *, fails: bool = False) -> bool:
    """Wait up to five minutes for ``file``, which stands for an event that the tests share with a call."""
    deadline = time.monotonic() + 300
    while not Path(file).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    if fails:
        raise ValueError(file)
    return True
