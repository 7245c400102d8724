"""Loads CPython's concurrent.futures tests, from the interpreter or from the distribution's package."""

from __future__ import annotations

import importlib
import sys
import sysconfig
from pathlib import Path
from types import ModuleType

import test  # type: ignore[import-not-found] # mypy has no stubs for this package

_PARTS = ("wait", "as_completed", "shutdown", "process_pool")
_HELPERS = ("executor", "util")


def find() -> None:
    """Add the distribution's separately packaged tests for this Python version to ``test.__path__``."""
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for library in (sysconfig.get_path("stdlib"), f"/usr/lib/{version}"):
        if (folder := Path(library) / "test").is_dir() and str(folder) not in test.__path__:
            test.__path__.append(str(folder))


def modules() -> dict[str, ModuleType]:
    """Return the module of each test group. Before Python 3.12, all groups are in one module.

    Raises:
        ModuleNotFoundError: the tests are not installed.
    """
    find()
    name = "test.test_concurrent_futures"
    whole = importlib.import_module(name)
    if not hasattr(whole, "__path__"):
        return dict.fromkeys((*_PARTS, *_HELPERS), whole)
    parts = {part: importlib.import_module(f"{name}.test_{part}") for part in _PARTS}
    return parts | {helper: importlib.import_module(f"{name}.{helper}") for helper in _HELPERS}
